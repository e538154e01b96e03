//! The slow test suites, in one binary, because each additional binary takes as long to link as this one. The tests that `make test`
//! runs are separate, so that it need not compile these: see `tests/quick` and `source_checks.rs`.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

vswitch_needs::needs!(FullRun);

/// Runs each test twice: with TAP interfaces, and with veth interfaces, for which the kernel can forward.
macro_rules! with_each_interface {
    ($($name:ident,)*) => {
        mod tap {
            $(#[test] fn $name() { super::$name("tap"); })*
        }
        mod in_kernel {
            vswitch_needs::needs!(Root);
            $(#[test] fn $name() { super::$name("veth"); })*
        }
    };
}

/// Runs each test with a rootless daemon, whose networks within one host have veth interfaces. See `Lab::with_ports`.
macro_rules! with_rootless_wires {
    ($($name:ident,)*) => {
        mod in_kernel_without_root {
            vswitch_needs::needs!(Root);
            $(#[test] fn $name() { super::$name("rootless"); })*
        }
    };
}

mod addresses;
mod admission;
mod adopt;
mod api;
mod backup;
mod bad_input;
mod behind_nat;
mod boot;
mod captures;
mod cluster_address;
mod cluster_commands;
mod cluster_ports;
mod cni;
mod cni_restrictions;
mod combination;
mod commands;
mod completion;
mod confinement;
mod containers;
mod copied_nodes;
mod daemon;
mod damaged_cluster;
mod default_encryption;
mod demo;
mod dhcp;
mod diagnosis;
mod disk_writes;
mod docker;
mod docker_flags;
mod downtime;
mod drops;
mod egress;
mod encryption;
mod events;
mod external_drivers;
mod fairness;
mod fast_path;
mod faults;
mod forged_payloads;
mod full_disks;
mod gateway;
mod graph;
mod hangs;
mod health;
mod home_routers;
mod host_link;
mod host_port;
mod impair_run;
mod impairment_rules;
mod impairments;
mod info;
mod insight;
mod isolated;
mod kill_switches;
mod lab_compatibility;
mod lab_images;
mod lab_impairments;
mod lab_links;
mod lab_management;
mod lab_outcome;
mod lab_routes;
mod lab_vms;
mod lab_work;
mod labs;
mod labs_over_hosts;
mod lan;
mod leases;
mod leaving;
mod like_linux;
mod like_veth;
mod link_emulation;
mod link_merging;
mod lockout;
mod long_paths;
mod lost_interfaces;
mod metrics;
mod migration_with_docker;
mod names;
mod networks;
mod offloads;
mod overlay;
mod packages;
mod pages;
mod parallel_labs;
mod partitions;
mod passing_faults;
mod past;
mod paths;
mod podman;
mod port_security;
mod previous_version;
mod problems;
mod procedures;
mod public_addresses;
mod published_ports;
mod random_partitions;
mod rates;
mod reference;
mod removal;
mod resolver;
mod restart;
mod restored_voter;
mod rootless;
mod routers;
mod routes;
mod run_flags;
mod several_addresses;
mod side_files;
mod simulator;
mod slow_links;
mod soak;
mod stock_kernels;
mod stopped;
mod stored_data;
mod streams;
mod systemd;
mod terminals;
mod topologies;
mod trace;
mod traffic;
mod tunnel_paths;
mod upgrades;
mod verbs;
mod vm_devices;
mod vm_run;
mod vms;
mod vxlan_interop;
mod wires;
mod without_quorum;
