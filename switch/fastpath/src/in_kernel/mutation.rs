//! Loads programs with one of their checks omitted, to show which frames that check keeps off the fast path.

use std::sync::LazyLock;

use vswitch_sys::bpf::{Object, Program};
use zerocopy::IntoBytes;

use crate::FastPath;
use crate::layout::Settings;

/// The programs compiled from `bpf/testing.c`, in which a check can be omitted.
pub(crate) static TESTING: LazyLock<Object> =
    LazyLock::new(|| Object::parse(include_bytes!("../../bpf/testing.o")).unwrap());

macro_rules! checks {
    ($($name:ident)+) => {
        /// A condition that a frame must meet for the fast path. `enum check` in `bpf/checks.h` describes each one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Check { $($name),+ }

        impl Check {
            pub(crate) const ALL: &[Check] = &[$(Check::$name),+];
        }
    };
}

checks! {
    Tag SourceMac Hairpin EtherType Options SourceIp Dhcp NeighborDiscovery Extensions FirstFragment Mtu Segments
    SegmentCount Vtep Host FlowKey Gateway PathMtu Ttl Uplink Expiry Keepalive PacketType ReceiverMac
    ErrorReceiver LanSource LanReceiver
}

impl FastPath {
    /// Loads a program without the given check. Without a check to omit, it loads the program that the daemon uses.
    pub(super) fn load_without(&self, check: Option<Check>, function: &str, settings: Settings) -> Program {
        let Some(check) = check else { return self.maps.load(function, "intact", &settings).unwrap() };
        let settings = Settings { omitted_check: check as u32, ..settings };
        TESTING.load(function, "mutated", &self.maps.by_name(), settings.as_bytes()).unwrap()
    }
}
