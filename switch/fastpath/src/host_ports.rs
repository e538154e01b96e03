//! The TCP and UDP ports of the host that containers may reach on the fast path, through the host's own switch port.
//!
//! Later fragments have no port numbers, and always take the fast path. The set therefore omits only the numbers that vswitchd may
//! use, because a flow to any other omitted number would be split between two paths.

use std::io;

use vswitch_datapath::tables::Outside;

use crate::FastPath;

/// One bit for each port number (`struct port_numbers`).
const BITMAP_BYTES: usize = (1 << 16) / 8;

impl FastPath {
    /// Opens all port numbers except those of vswitchd. A new map leaves all of them to the workers.
    pub fn set_open_host_ports(&mut self, outside: &Outside) -> io::Result<()> {
        self.replace_open_host_ports(&open_ports(outside))
    }

    /// Removes port numbers from the set, which may still be that of the previous daemon.
    pub fn close_host_ports(&mut self, ports: &[u16]) -> io::Result<()> {
        let bitmap = self.maps.read_open_host_ports()?;
        self.replace_open_host_ports(&without(bitmap, ports.iter().copied()))
    }

    /// Returns whether the eBPF map of open port numbers matches `outside`.
    pub fn has_open_host_ports(&self, outside: &Outside) -> io::Result<bool> {
        Ok(self.maps.read_open_host_ports()? == open_ports(outside))
    }

    fn replace_open_host_ports(&mut self, bitmap: &[u8]) -> io::Result<()> {
        if self.maps.read_open_host_ports()? == bitmap {
            return Ok(());
        }

        self.maps.write_open_host_ports(bitmap)?;
        self.maps.wait_for_programs()
    }
}

fn open_ports(outside: &Outside) -> Vec<u8> {
    without(vec![u8::MAX; BITMAP_BYTES], outside.guarded_ports())
}

fn without(mut bitmap: Vec<u8>, ports: impl Iterator<Item = u16>) -> Vec<u8> {
    for port in ports {
        bitmap[usize::from(port / 8)] &= !(1 << (port % 8));
    }
    bitmap
}
