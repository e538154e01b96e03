//! Capabilities, NIS domain name and clock tick rate of the calling process.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

/// Returns the bit mask of a capability, given its name without the `CAP_` prefix.
pub fn capability(name: &str) -> Option<u64> {
    CapabilitySet::from_name(name).map(|capability| capability.bits())
}

/// Removes a capability from the bounding set, so that no executed program can regain it (`PR_CAPBSET_DROP(2const)`).
/// `capability` is a number from include/uapi/linux/capability.h. Returns false if the kernel does not support the capability.
///
/// # Errors
/// Returns EPERM without CAP_SETPCAP.
pub fn drop_from_bounding_set(capability: u32) -> io::Result<bool> {
    let Some(bit) = 1_u64.checked_shl(capability) else { return Ok(false) };
    match rustix::thread::remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(bit)) {
        Err(rustix::io::Errno::INVAL) => Ok(false),
        done => done.map(|()| true).map_err(io::Error::from),
    }
}

/// Restricts the permitted and effective capability sets to the bits in `mask`, and clears the inheritable set (capset(2)).
pub fn keep_capabilities(mask: u64) -> io::Result<()> {
    let kept = capabilities(None)?.permitted & CapabilitySet::from_bits_retain(mask);
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(set_capabilities(None, sets)?)
}

/// Sets the NIS domain name of the process's UTS namespace (setdomainname(2)).
pub fn set_domain_name(name: &str) -> io::Result<()> {
    Ok(rustix::system::setdomainname(name.as_bytes())?)
}

/// Returns the number of clock ticks per second (sysconf(3), `_SC_CLK_TCK`). Times in `/proc` are measured in clock ticks.
pub fn clock_ticks_per_s() -> u64 {
    rustix::param::clock_ticks_per_second()
}
