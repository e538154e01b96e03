//! Keeps the addresses that container names have had in single-host networks across a reboot, in the file `docker-addresses.json`.
//!
//! Neither Docker nor the state knows the address of a stopped container. The file is written only when the daemon stops, so that
//! containers which start and stop often cause no writes.

use std::net::IpAddr;
use std::path::Path;

use vswitch_consensus::side_file::{Codec, SideFile, list};
use vswitch_proto::id::Name;
use vswitch_state::docker::Stops;

/// Pairs of a name and an address, with the latest last.
const FILE: SideFile<Vec<(Name, IpAddr)>> = SideFile { entry: list::DOCKER_ADDRESSES, codec: Codec::JSON };

pub(super) fn load(data_dir: &Path) -> Stops<IpAddr> {
    let mut stops = Stops::default();
    for (name, address) in FILE.load_hint(data_dir).unwrap_or_default() {
        stops.note_user(address, name);
    }
    stops
}

pub(super) fn save(data_dir: &Path, stops: &Stops<IpAddr>) {
    let users: Vec<_> = stops.users().cloned().collect();
    if users.is_empty() {
        return;
    }

    if let Err(error) = FILE.save(data_dir, &users) {
        tracing::warn!("cannot save the addresses of Docker's containers: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_stored_format_is_read_and_written() {
        let golden = include_str!("../../../../tests/golden/docker-addresses.json");
        let old = tempfile::tempdir().unwrap();
        fs::write(old.path().join(FILE), golden).unwrap();

        let new = tempfile::tempdir().unwrap();
        save(new.path(), &load(old.path()));
        assert_eq!(fs::read_to_string(new.path().join(FILE)).unwrap(), golden);
    }
}
