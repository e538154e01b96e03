//! Offloads and queues of an interface in the calling thread's network namespace (include/uapi/linux/ethtool.h).
#![expect(unsafe_code, reason = "ioctl(2) is variadic and takes pointers")]

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

const ETHTOOL_STXCSUM: u32 = 0x17;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_SFLAGS: u32 = 0x26;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETHTOOL_GCHANNELS: u32 = 0x3c;

const ETH_FLAG_RXVLAN: u32 = 1 << 8;
/// The string set that holds the names of the features.
const ETH_SS_FEATURES: u32 = 4;
/// Length of a name in a string set, in 32-bit words.
const NAME_WORDS: usize = 8;

/// Turns transmit checksum offload on or off, like `ethtool -K NAME tx`. Segmentation offload depends on it, and follows it.
pub fn set_tx_checksum_offload(name: &str, is_on: bool) -> io::Result<()> {
    call(name, ETHTOOL_STXCSUM, is_on.into()).map(drop)
}

/// Turns off an offload, like `ethtool -K NAME FEATURE off`. It is looked up by name, because its number varies between kernels.
pub fn disable_feature(name: &str, feature: &str) -> io::Result<()> {
    let mut info = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    info[if cfg!(target_endian = "little") { 2 } else { 3 }] = 1 << ETH_SS_FEATURES;
    // SAFETY: this is a `struct ethtool_sset_info` with room for the length of the one set that its 64-bit mask selects.
    unsafe { ioctl(name, &mut info) }?;
    let count = info[4];

    let mut strings = vec![ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count];
    strings.resize(3 + count as usize * NAME_WORDS, 0);
    // SAFETY: this is a `struct ethtool_gstrings` with room for all features, whose number is a constant of the kernel.
    unsafe { ioctl(name, &mut strings) }?;
    let is_wanted = |words: &[u32]| {
        words.iter().flat_map(|word| word.to_ne_bytes()).take_while(|byte| *byte != 0).eq(feature.bytes())
    };
    let bit = strings[3..].chunks(NAME_WORDS).position(is_wanted).ok_or(io::ErrorKind::Unsupported)?;

    // Each block has a mask of 32 features to change, and their new values.
    let blocks = count.div_ceil(32);
    let mut change = vec![ETHTOOL_SFEATURES, blocks];
    change.resize(2 + 2 * blocks as usize, 0);
    change[2 + 2 * (bit / 32)] = 1 << (bit % 32);
    // SAFETY: this is a `struct ethtool_sfeatures` with as many blocks as it states.
    unsafe { ioctl(name, &mut change) }
}

/// Sets whether an interface removes the VLAN tags from the frames that it receives, like `ethtool -K NAME rxvlan`. Returns the
/// previous setting.
pub fn set_vlan_stripping(name: &str, is_on: bool) -> io::Result<bool> {
    let [_, flags, ..] = call(name, ETHTOOL_GFLAGS, 0)?;
    let was_on = flags & ETH_FLAG_RXVLAN != 0;
    if was_on != is_on {
        call(name, ETHTOOL_SFLAGS, flags ^ ETH_FLAG_RXVLAN)?;
    }
    Ok(was_on)
}

/// Returns the number of an interface's receive queues.
pub fn receive_queues(name: &str) -> io::Result<u32> {
    match call(name, ETHTOOL_GCHANNELS, 0) {
        Ok([.., receiving, _, _, combined]) => Ok((receiving + combined).max(1)),
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            let queues = std::fs::read_dir(format!("/sys/class/net/{name}/queues"))?.flatten();
            Ok(queues.filter(|queue| queue.file_name().as_encoded_bytes().starts_with(b"rx-")).count().max(1)
                as u32)
        }
        Err(error) => Err(error),
    }
}

/// Runs a command of fixed size. The result is a `struct ethtool_channels`, or begins with a `struct ethtool_value`.
fn call(name: &str, command: u32, value: u32) -> io::Result<[u32; 9]> {
    let mut words = [command, value, 0, 0, 0, 0, 0, 0, 0];
    // SAFETY: neither of these structures is longer than `words`.
    unsafe { ioctl(name, &mut words) }.map(|()| words)
}

/// Runs the command whose structure is in `words`.
///
/// # Safety
/// `words` must be long enough for everything that the command reads and writes.
unsafe fn ioctl(name: &str, words: &mut [u32]) -> io::Result<()> {
    let mut ifr_name = [0; libc::IFNAMSIZ];
    if name.len() >= ifr_name.len() {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    ifr_name.iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte as libc::c_char);
    let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: words.as_mut_ptr().cast() };
    let mut request = libc::ifreq { ifr_name, ifr_ifru };
    let socket = UnixDatagram::unbound()?;
    // SAFETY: SIOCETHTOOL reads one `struct ifreq` and accesses the command's structure, which is no longer than `words`. Both
    // outlive the call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
