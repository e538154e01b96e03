# Builds, tests and packages vswitch. Run `make` to list the targets.

SHELL := /bin/sh
CARGO ?= cargo
# Where `make install` puts files; packaging/places has the defaults.
DESTDIR ?=
PREFIX ?=
UNITDIR ?=

# All targets share one Cargo target directory. Extend PATH, because it may not include rustup's directory yet.
export CARGO_TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin:/usr/sbin:/sbin
# Architecture of the programs and packages: amd64 or arm64. Another architecture than this machine's is cross-compiled.
MACHINE := $(patsubst amd64,x86_64,$(patsubst arm64,aarch64,$(or $(ARCH),$(shell uname -m))))
CROSS := $(filter-out $(shell uname -m),$(MACHINE))
ifdef CROSS
# The packaging scripts use the tools with this prefix, and run the programs in this emulator to generate their man pages.
export CROSS_COMPILE := $(CROSS)-linux-gnu-
export EMULATOR := qemu-$(CROSS) -L /usr/$(CROSS)-linux-gnu
export CARGO_TARGET_$(shell echo $(CROSS) | tr a-z A-Z)_UNKNOWN_LINUX_GNU_LINKER ?= $(CROSS_COMPILE)gcc
else
unexport CROSS_COMPILE EMULATOR
endif
RELEASE := $(CARGO_TARGET_DIR)/$(if $(CROSS),$(CROSS)-unknown-linux-gnu/)release
DEBUG := $(CARGO_TARGET_DIR)/debug
# Directory of the programs to install and package. If it is overridden, those programs are used without rebuilding.
PROGRAMS ?= $(RELEASE)
PACKAGES ?= $(CARGO_TARGET_DIR)/packages$(if $(CROSS),/$(ARCH))
MUSL := $(MACHINE)-unknown-linux-musl
SETUP_CROSS := $(addprefix cross-,$(CROSS))

# As root, the test suites create their own namespaces. Other users run them inside a user namespace, through packaging/lab.
LAB := $(if $(filter 0,$(shell id -u)),,packaging/lab)
WITH_PEERS := PATH="/var/cache/vswitch/tunnels/usr/bin:/var/cache/vswitch/gateways/bin:$$PATH"
FUZZ_SECONDS ?= 60
SECONDS ?= 600
# Tag or commit from which `make test-upgrade` upgrades. FROM_PROGRAMS names a directory with its programs, if they are already built.
FROM ?= 0b0ef00a

# Number of concurrent light tests in `make test-all`. It exceeds the number of CPUs, because many tests mostly wait for other programs.
JOBS ?= $(shell echo $$(($$(nproc) * 4)))

# In CI, property tests use a fixed seed, so that a change does not fail because of an unrelated random case. Other runs use a new
# seed each time, and more cases.
ifdef CI
export PROPTEST_RNG_SEED ?= 1
test-all: export PROPTEST_CASES ?= 100
endif

# Each of these targets runs the command of vswitch-perf that has its name.
SECTION_TARGETS := $(addprefix bench-,scale labs applications fairness captures encryption nat internet lan vhost uplink lifecycle)

.PHONY: help build demo check test test-all test-programs test-nextest test-rootless test-kernels test-arm64 test-cloud test-upgrade test-engines docker-test book reference bpf lint no-std audit bench bench-full bench-publish bench-compare bench-compare-summary bench-cluster bench-impairments $(SECTION_TARGETS) soak fuzz install uninstall deb rpm tarball clean
.DEFAULT_GOAL := help

USER_TARGETS := demo test deb rpm tarball build install uninstall clean
LIST_TARGETS = sed -n 's/^\([a-z0-9-]*\):.*\#\# \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 26

help: ## list the targets
	@echo "Try and install vswitch:"
	@for target in $(USER_TARGETS); do $(LIST_TARGETS) | grep "^  make $$target "; done
	@printf '\nDevelop and measure vswitch:\n'
	@$(LIST_TARGETS) | grep -v $(foreach target,$(USER_TARGETS),-e '^  make $(target) ')

# Limits a release build to as many compilers as the memory allows. The largest needs about 2 GiB, and each further one 1.2 GiB.
RELEASE_JOBS = $(or $(CARGO_BUILD_JOBS),$(shell awk -v cpus=$$(nproc) \
  '/^MemAvailable:/ { jobs = int(($$2 / 1024 - 800) / 1200); print (jobs < 1 ? 1 : jobs > cpus ? cpus : jobs) }' /proc/meminfo),1)

build: ## build release binaries of vswitchd, vswitch-shim, vswitchctl and the plugins
	@packaging/setup build $(SETUP_CROSS)
	$(CARGO) build --locked --release -j $(RELEASE_JOBS) -p vswitch $(if $(CROSS),--target $(CROSS)-unknown-linux-gnu)

# `make demo` and `make test` share one build, whose profile favors a short build time. CI passes its own profile instead, and
# in DEMO_PROGRAMS a directory with programs that are already built.
QUICK_PROFILE ?= quick
QUICK := $(CARGO_TARGET_DIR)/$(patsubst dev,debug,$(QUICK_PROFILE))
# --examples builds nothing, but enables the features of the dependencies that the tests enable.
BUILD_DEMO = $(CARGO) build --locked --profile $(QUICK_PROFILE) --workspace --examples \
  $(addprefix --bin=,vswitchd vswitchctl vswitch-shim demo-guest)

demo: ## run a demo with containers, networks and pings
	@packaging/setup quick
	@tests/demo/run $(or $(DEMO_PROGRAMS),$(QUICK) $(HUGE_PAGES) $(BUILD_DEMO))

# `$(PASS) NAME COMMAND...` runs one pass of tests, even if an earlier pass failed. `$(PASS)` alone prints the summary.
PASSES = $(CARGO_TARGET_DIR)/passes/$@
PASS = tests/pass $(PASSES)
CARGO_TEST = $(CARGO) test --locked --offline --workspace --no-fail-fast
# The profiles in .config/nextest.toml select the tests of each pass. FILTER narrows them down to names that contain it.
NEXTEST = env TEST_ALL=yes $(LAB) $(CARGO) nextest run --locked --offline --workspace $(if $(FILTER),--no-tests=pass $(FILTER))
ALONGSIDE = $(NEXTEST) -j $$((($(JOBS) + 3) / 4))
# Huge pages in rustc's allocator speed up the compilation of large crates.
HUGE_PAGES = env MALLOC_CONF=thp:always,metadata_thp:always
# Separate builds of programs and tests would enable different features of the dependencies, and compile them twice.
BUILD_TESTS = $(HUGE_PAGES) $(CARGO) build --locked --workspace --bins --tests && rm -rf $(PASSES) && mkdir -p $(PASSES)
# The unit tests, and the test programs that have quick tests.
QUICK_TESTS = --profile $(QUICK_PROFILE) --lib \
  $(addprefix --test=,counting forked forward_alloc frames loopback memory quick source_checks worker_alloc)

# RETRY=yes runs failed tests once more, as `make test-all` always does.
check: test
test: ## run the quick tests, which need only Rust and a C compiler
	@packaging/setup quick
	@$(HUGE_PAGES) $(CARGO) test --locked --workspace --no-run $(QUICK_TESTS) && rm -rf $(PASSES)
	@$(PASS) "quick tests" $(CARGO_TEST) $(QUICK_TESTS)
	@$(if $(RETRY),$(PASS) --retry)
	@$(PASS)

test-programs:
	@$(BUILD_TESTS)

# These passes run alongside the main pass, on the CPU time that it leaves while its tests wait. `engines` prints the other I/O
# engines that work here. If it fails, the engine `unknown` makes its pass fail.
OTHER_PASSES = \
  for engine in $$($(DEBUG)/engines || echo unknown); do \
    $(PASS) "traffic with $$engine" env VSWITCH_PORTS=tap VSWITCH_ENGINE=$$engine $(ALONGSIDE) -P traffic; \
  done; \
  $(PASS) "rootless daemons" env VSWITCH_TEST_ROOTLESS=yes $(ALONGSIDE) -P rootless; \
  [ -n "$(LAB)" ] || $(PASS) "the gateway with sockets" env VSWITCH_GATEWAY=sockets $(ALONGSIDE) -P sockets; \
  [ -n "$(LAB)" ] || $(PASS) "the oldest Docker" env TEST_OLDEST_DOCKER=yes $(ALONGSIDE) -P oldest-docker; \
  [ -n "$(FILTER)" ] || $(PASS) documentation $(CARGO_TEST) --doc

# The fairness tests need the machine to themselves. The pipe carries nothing: unlike `&`, it lets Ctrl-C reach both sides.
test-nextest: test-all
test-all: ## run all tests; as root, this installs Docker, Podman, QEMU and more
	@packaging/setup test nextest $(if $(LAB),,docker newer)
	@packaging/lab true
	@$(BUILD_TESTS)
	@$(if $(LAB),$(PASS) "this user's own daemons" $(CARGO_TEST) --tests rootless:: -- --ignored)
	@$(PASS) fairness $(NEXTEST) -P fairness
	@{ $(OTHER_PASSES); } >$(PASSES)/others.log 2>&1 </dev/null | $(PASS) "all tests" $(NEXTEST) -j $(JOBS) -P main
	@cat $(PASSES)/others.log
	@$(PASS) --retry
	@$(PASS)

test-rootless: ## run the network tests with rootless daemons, as a user that the tests create (needs root)
	@packaging/setup test nextest docker
	@$(BUILD_TESTS)
	@$(PASS) "rootless daemons" env VSWITCH_TEST_ROOTLESS=yes $(NEXTEST) -j $(JOBS) -P rootless-all && $(PASS)

# Compose passes a service's `driver_opts` to Docker only since 2.27.1, which two tests need. The random projects
# link to replicas by the names that Compose 2 gives them.
OLD_COMPOSE = test(/^docker::with_docker::/) - test(::replicas::a_service_outlives_an_update) \
  - test(::restrictions::a_network_option_in_the_wrong_place)
COMPOSE_1 = ($(OLD_COMPOSE)) - test(::like_a_bridge::random_projects)

docker-test: ## run only the tests that use Docker Engine: this distribution's version and that of Debian testing (needs root)
	@packaging/setup test nextest docker newer
	@$(BUILD_TESTS)
	@$(PASS) Docker $(NEXTEST) -j $(JOBS) -E 'test(with_docker)'
	@$(PASS) "the oldest Docker" env TEST_OLDEST_DOCKER=yes $(NEXTEST) -j $(JOBS) -E '$(COMPOSE_1)' && $(PASS)

test-engines: ## run the Docker tests with Docker 26, and the Podman tests with Podman 6 (needs root)
	@packaging/setup test nextest docker podman6
	@$(BUILD_TESTS)
	@$(PASS) "Docker 26 and Podman 6" env TEST_OTHER_ENGINES=yes $(NEXTEST) -j $(JOBS) -E '($(OLD_COMPOSE)) | test(with_podman)' && $(PASS)

# Each test binary runs in its own virtual machine.
test-kernels: ## run the eBPF tests on the Debian 12 and 13 kernels (needs root; downloads 180 MB; takes hours without KVM)
	@packaging/setup test kernels docker newer
	$(CARGO) build --locked --workspace --bins --tests
	@for release in bookworm trixie; do \
	  CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$(CURDIR)/tests/kernels/run $$release" \
	    $(CARGO) test --locked --offline --workspace --tests -- $(or $(FILTER),in_kernel) --test-threads 4 || exit 1; \
	done

test-arm64: ## install the arm64 package in an emulated Debian, and test it with an x86-64 peer (needs root; 45 to 90 minutes)
	@packaging/setup build demo arm64 cross-aarch64
	$(MAKE) --no-print-directory deb ARCH=arm64
	$(BUILD_DEMO)
	tests/arm64/run $(PACKAGES)/arm64 $(QUICK)

test-cloud: ## boot Debian with cloud-init and log in with SSH (needs root; 7 minutes, plus 2 to build the image)
	@packaging/setup test docker cloud
	$(CARGO) build --locked --workspace --bins --tests
	$(CARGO) test --locked --offline --workspace --tests vm_run:: -- --ignored

test-upgrade: ## upgrade a cluster under traffic from the programs of the commit FROM (needs root; 5 minutes, plus both builds)
	@packaging/setup test newer
	$(CARGO) build --locked --workspace --bins --tests
	@programs=$(or $(abspath $(FROM_PROGRAMS)),$$(CARGO="$(CARGO)" tests/previous "$(FROM)")) && TEST_PREVIOUS_PROGRAMS=$$programs \
	  $(CARGO) test --locked --offline --workspace --tests $(or $(FILTER),previous_version::) -- --ignored --nocapture

book: ## build the manual as a website in target/book
	@packaging/setup book
	mdbook build docs --dest-dir $(CARGO_TARGET_DIR)/book

reference: ## regenerate the manual's reference pages from the code
	@packaging/setup test
	@packaging/lab true
	$(CARGO) build --locked --workspace --bins --tests
	VSWITCH_WRITE_TABLES=yes $(LAB) $(CARGO) test --locked --offline --workspace --bins --tests reference::

bpf: ## recompile the eBPF programs after a change to their C source (needs Debian 12)
	@packaging/setup bpf
	switch/fastpath/bpf/build

lint: ## check formatting, clippy lints, documentation and the compiled eBPF programs, treating warnings as errors
	@packaging/setup lint
	switch/fastpath/bpf/build check
	$(CARGO) fmt --all --check
	$(if $(RUSTC_WORKSPACE_WRAPPER),,$(CARGO) clippy --locked --workspace --all-targets -- -D warnings)
	$(CARGO) metadata --locked --format-version 1 --manifest-path tests/fuzz/Cargo.toml >/dev/null
	$(if $(RUSTDOC),,RUSTDOCFLAGS=-Dwarnings $(CARGO) doc --locked --workspace --lib --no-deps)

# Checking against a target without an operating system also detects dependencies that use std, which #![no_std] does not.
no-std: ## check that the proto crate builds without std
	@packaging/setup build
	@if [ -d "$$(rustc --print sysroot)/lib/rustlib/wasm32-unknown-unknown" ]; then \
	  $(CARGO) check --locked -p vswitch-proto --target wasm32-unknown-unknown; \
	else \
	  grep -qx '#!\[no_std\]' proto/src/lib.rs && \
	  echo "wasm32 check skipped, the target is not installed; proto is #![no_std], so the compiler rejects std in it anyway"; \
	fi

audit: ## check the dependencies' licenses, sources and known vulnerabilities (needs internet access)
	@packaging/setup audit
	$(CARGO) deny --locked check

bench: ## benchmark vswitch against the kernel and other switches and gateways (7 minutes)
	@packaging/setup bench
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf
	$(WITH_PEERS) $(LAB) $(RELEASE)/vswitch-perf run --suite quick --out bench-out $(BENCH_ARGS)

# Some benchmarks use helper programs of the tests.
BUILD_BENCH = $(CARGO) build --locked --release -p vswitch -p vswitch-perf -p vswitch-tests --bins

# A part that fails does not stop the others. PARTS repeats some parts, and keeps the results of the rest.
ALL_PARTS := run impairments $(if $(LAB),,labs applications encryption lan vhost uplink nat captures internet scale lifecycle)
bench-full: ## measure all tables of docs/performance.md (75 minutes plus the build; most need root)
	@packaging/setup test bench tunnels dpdk newer
	$(BUILD_BENCH)
	$(if $(PARTS),,rm -f bench-out/*.json bench-out/*.md bench-out/*.versions)
	@failed=; for part in $(or $(PARTS),$(ALL_PARTS)); do \
	  echo "$$(date +%T) vswitch-perf $$part"; \
	  if [ $$part = run ]; then set -- --suite full $(BENCH_ARGS); else set --; fi; \
	  $(WITH_PEERS) $(LAB) $(RELEASE)/vswitch-perf $$part "$$@" || { [ $$? != 130 ] || exit 130; failed="$$failed $$part"; }; \
	done; [ -z "$$failed" ] || { echo "these parts failed:$$failed" >&2; exit 1; }

bench-publish: ## update docs/performance.md and the README's table with the results of the last bench-full
	$(RELEASE)/vswitch-perf publish bench-out docs/performance.md --readme README.md $(BENCH_ARGS)

REQUIRE_BEFORE = [ -n "$(BEFORE)" ] || { echo "name the directory of the earlier build: make $@ BEFORE=DIR" >&2; exit 2; }

bench-compare: ## check whether this build is slower than the programs in BEFORE=DIR (needs root; 2 minutes)
	@$(REQUIRE_BEFORE)
	@packaging/setup test
	$(BUILD_BENCH)
	$(RELEASE)/vswitch-perf compare-builds "$(BEFORE)" $(BENCH_ARGS)

# The partial results must not replace those of bench-full.
COMPARED := bench-out/compared
COMPARE_RUN = $(RELEASE)/vswitch-perf run --repeats 9 --previous "$(BEFORE)"
COMPARE_DAEMONS = --daemons root,rootless --previous "$(BEFORE)"

bench-compare-summary: ## compare all rows of the benchmark summary with the programs in BEFORE=DIR (needs root; 15 minutes)
	@$(REQUIRE_BEFORE)
	@packaging/setup test bench dpdk
	$(BUILD_BENCH)
	$(COMPARE_RUN) --only "gateway: TCP up, 1" --only "gateway: TCP down, 1" --only "gateway: connections, 8" --only names \
	  --peers vswitch-gateway-kernel,vswitch-gateway-conntrack,vswitch-gateway-rootless --out $(COMPARED)/gateway
	$(COMPARE_RUN) --only "TCP, 1" --out $(COMPARED)/two-hosts \
	  --peers vswitch-vxlan-veth,vswitch-vxlan-rootless,vswitch-vxlan-veth-seg,vswitch-vxlan-seg-rootless
	$(COMPARE_RUN) --only "TCP, 1" --only "small frames" --peers vswitch-lan,vswitch-encrypted-rootless --out $(COMPARED)/lan-and-encrypted
	$(COMPARE_RUN) --only "TCP, 1" --only "TCP, 4" --peers vswitch-veth,vswitch-rootless,vswitch-rootless-tap --out $(COMPARED)/one-host
	$(RELEASE)/vswitch-perf labs --groups chain --only tcp1,ping $(COMPARE_DAEMONS) --out $(COMPARED)/chain
	$(RELEASE)/vswitch-perf labs --groups bridge --only ping-tcp4 $(COMPARE_DAEMONS) --out $(COMPARED)/bridge
	$(WITH_PEERS) $(RELEASE)/vswitch-perf applications --groups one-host,two-hosts --only redis1 $(COMPARE_DAEMONS) --out $(COMPARED)/redis
	$(WITH_PEERS) $(RELEASE)/vswitch-perf applications --groups published --only nginx-close $(COMPARE_DAEMONS) --out $(COMPARED)/nginx
	$(RELEASE)/vswitch-perf uplink --only mix --before "$(BEFORE)" --out $(COMPARED)/guests \
	  --peers vxlan,vxlan-before,vxlan-rootless,vxlan-rootless-before
	$(RELEASE)/vswitch-perf compare-builds "$(BEFORE)" --only guest-frames

# This runs without packaging/lab, because it needs only loopback and its Raft logs must be on the real disk.
bench-cluster: ## benchmark the cluster: commits, failover, 10,000 endpoints and 1,024 hosts (2 minutes)
	@packaging/setup build
	$(CARGO) build --locked --release -p vswitch-perf
	$(RELEASE)/vswitch-perf cluster --suite quick --out bench-out $(BENCH_ARGS)

bench-scale: ## measure real clusters of 5 and 50 nodes, and up to 5,000 endpoints (needs root; 12 minutes)
bench-labs: ## measure a chain of routers, and pings beside bulk traffic (needs root; 5 minutes)
bench-applications: ## measure redis and nginx on one host, through a published port and between hosts (needs root; 5 minutes)
bench-fairness: ## measure how much a container at full load slows down others (needs root; 6 minutes)
bench-captures: ## measure how much a packet capture reduces throughput (needs root; 2 minutes)
bench-encryption: ## compare encrypted networks with wireguard-go, Nebula and plain VXLAN (needs root; 3 minutes)
bench-nat: ## compare nodes behind NAT and relays with port forwarding (needs root; 3 minutes)
bench-internet: ## compare a cluster-wide port with wireguard-go over emulated internet links (needs root; 5 minutes)
bench-lan: ## compare a network on the LAN with the kernel's macvlan driver (needs root; 2 minutes)
bench-vhost: ## compare vhost-user ports with Open vSwitch and DPDK (needs root; 4 minutes)
bench-uplink: ## compare the frame rate between guests on two hosts with Open vSwitch with AF_XDP (needs root; 5 minutes)
bench-lifecycle: ## measure how long containers and labs take to start and end, beside Docker (needs root; 3 minutes)

# Arguments of packaging/setup for each of these targets.
SETUP_scale := test
SETUP_labs := bench
SETUP_applications := bench
SETUP_fairness := test
SETUP_captures := test
SETUP_encryption := bench tunnels
SETUP_nat := bench
SETUP_internet := test bench tunnels
SETUP_lan := bench
SETUP_vhost := bench dpdk
SETUP_uplink := bench dpdk
SETUP_lifecycle := test newer

$(SECTION_TARGETS): bench-%:
	@packaging/setup $(SETUP_$*)
	$(BUILD_BENCH)
	$(WITH_PEERS) $(RELEASE)/vswitch-perf $* $(BENCH_ARGS)

bench-impairments: ## compare impaired links with their settings and with published models of TCP (6 minutes)
	@packaging/setup test bench
	$(BUILD_BENCH)
	$(LAB) $(RELEASE)/vswitch-perf impairments $(BENCH_ARGS)

# As in BUILD_TESTS, the programs and the tests share one build. A failure is not retried, because a retry would use other seeds.
# nextest runs offline, and needs the dependencies of the whole workspace, including the packages that this build leaves out.
SOAK_TESTS = --locked --release -p vswitch -p vswitch-tests --test quick --test suites
soak: ## run the random tests with new seeds for SECONDS (600) each, and the tests that are too long for test-all (90 minutes plus the build)
	@packaging/setup test nextest $(if $(LAB),,docker newer)
	@$(CARGO) fetch --locked --target host-tuple
	@$(HUGE_PAGES) $(CARGO) build $(SOAK_TESTS) --bins && rm -rf $(PASSES)
	@$(PASS) "long tests" env TEST_ALL=yes SOAK_SECONDS=$(SECONDS) $(LAB) \
	  $(CARGO) nextest run --offline $(SOAK_TESTS) -P soak -j $$((($(JOBS) + 1) / 2)) --run-ignored only \
	  $(if $(FILTER),--no-tests=pass $(FILTER))
	@first=$$(date +%s)0; [ -n "$(FILTER)" ] || $(PASS) "simulated peers" env PEERS_SEEDS=$$first..$$((first + 10 * $(SECONDS))) \
	  $(CARGO) test --locked --release -p vswitch-state --features testing --test peers random
	@[ -n "$(FILTER)" ] || $(PASS) "property tests" env TEST_ALL=yes LEASE_SEEDS=300 $(CARGO) test --locked --workspace --lib --test frames
	@$(PASS)

# New inputs go to the target directory, to keep the committed corpus small.
fuzz: ## fuzz each target for FUZZ_SECONDS (needs nightly Rust and cargo-fuzz)
	@packaging/setup build
	@$(CARGO) +nightly fuzz --version >/dev/null 2>&1 || { \
	  echo "fuzzing needs: rustup toolchain install nightly && cargo install cargo-fuzz" >&2; exit 1; }
	@for target in $$(cd tests/fuzz && $(CARGO) +nightly fuzz list --fuzz-dir .); do \
	  echo "fuzz $$target for $(FUZZ_SECONDS) s"; \
	  found="$$CARGO_TARGET_DIR/fuzz-corpus/$$target"; mkdir -p "$$found"; \
	  (cd tests/fuzz && $(CARGO) +nightly fuzz run --fuzz-dir . $$target "$$found" corpus/$$target -- \
	    -max_total_time=$(FUZZ_SECONDS)) || exit 1; \
	done

# Root may not have a Rust toolchain, so under sudo this installs the existing build without rebuilding.
install: ## install the output of `make build`; works with sudo (variables: PREFIX, DESTDIR)
	@[ -x "$(PROGRAMS)/vswitchd" ] || [ -n "$$SUDO_USER" ] || $(MAKE) --no-print-directory build
	@packaging/install "$(PROGRAMS)" "$(DESTDIR)" "$(PREFIX)" "$(UNITDIR)"

uninstall: ## stop the service and remove the installed files
	@packaging/uninstall "$(DESTDIR)" "$(PREFIX)" "$(UNITDIR)"

# By default, the debug package has only function names, which lintian would warn about.
deb: ## build Debian and Ubuntu packages in target/packages; ARCH=arm64 builds them for arm64
	@packaging/setup deb $(SETUP_CROSS)
	@[ "$(PROGRAMS)" != "$(RELEASE)" ] || $(MAKE) --no-print-directory build
	@made=$$(packaging/package deb "$(PROGRAMS)" "$(PACKAGES)") && echo "$$made" && \
	  { ! command -v lintian >/dev/null || lintian --allow-root --fail-on error --suppress-tags debug-file-with-no-debug-symbols $$made; }

rpm: ## build RPM packages for Fedora, openSUSE and similar distributions
	@packaging/setup rpm $(SETUP_CROSS)
	@[ "$(PROGRAMS)" != "$(RELEASE)" ] || $(MAKE) --no-print-directory build
	@packaging/package rpm "$(PROGRAMS)" "$(PACKAGES)"

tarball: ## build an archive of static binaries for any distribution
	@[ -z "$(CROSS)" ] || { echo "static binaries cannot be cross-compiled: run 'make tarball' on an $(ARCH) machine" >&2; exit 1; }
	@packaging/setup build static
	$(CARGO) build --locked --release -j $(RELEASE_JOBS) --target $(MUSL) -p vswitch
	@packaging/package tarball "$(CARGO_TARGET_DIR)/$(MUSL)/release" "$(PACKAGES)"

clean: ## remove all build output
	$(CARGO) clean
