//! Manages a container's routes other than the default route: the network's static routes, and the routes that a container
//! runtime requests.
//!
//! The requested routes are saved in the container's directory, in one file per interface, so that they are restored when an
//! interface is recreated.

use std::fs::{self, DirBuilder};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use vswitch_netlink as netlink;
use vswitch_proto::api::Route;
use vswitch_state::plan::Attach;
use vswitch_sys::replace;

fn file(container_dir: &Path, interface: &str) -> PathBuf {
    container_dir.join("routes").join(interface)
}

/// Saves the routes for an interface that is about to be created, replacing any saved earlier.
pub fn keep(container_dir: &Path, interface: &str, routes: &[Route]) -> Result<()> {
    let file = file(container_dir, interface);
    if routes.is_empty() {
        return replace::ignore_absent(fs::remove_file(file));
    }
    DirBuilder::new().mode(0o700).recursive(true).create(container_dir.join("routes"))?;
    replace::by_rename(&file, &serde_json::to_vec(routes)?, 0o600)
}

pub fn of_network(attach: &Attach) -> Vec<netlink::Route> {
    attach.routes.iter().map(through_interface).collect()
}

fn through_interface(&Route { destination, gateway, metric }: &Route) -> netlink::Route {
    netlink::Route { destination, next_hop: Some(gateway), metric }
}

pub fn kept(container_dir: &Path, interface: &str) -> Vec<netlink::Route> {
    let file = file(container_dir, interface);
    let routes: Vec<Route> = match fs::read(&file).map(|text| serde_json::from_slice(&text)) {
        Ok(Ok(routes)) => routes,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        unreadable => {
            tracing::warn!(?unreadable, file = %file.display(), "cannot read the saved routes of a container");
            Vec::new()
        }
    };
    routes.iter().map(through_interface).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_kept_until_the_next_interface_of_that_name() {
        let dir = tempfile::tempdir().unwrap();
        let route = Route {
            destination: "192.0.2.0/24".parse().unwrap(),
            gateway: "10.5.0.7".parse().unwrap(),
            metric: Some(7),
        };
        keep(dir.path(), "eth0", &[route]).unwrap();
        let found = kept(dir.path(), "eth0");
        assert_eq!((found.len(), found[0].next_hop, found[0].metric), (1, Some(route.gateway), Some(7)));
        assert_eq!(kept(dir.path(), "eth1"), []);
        keep(dir.path(), "eth0", &[]).unwrap();
        assert_eq!(kept(dir.path(), "eth0"), []);
        keep(dir.path(), "eth0", &[]).unwrap();
    }
}
