//! The keys of encrypted networks. [`host::encryption`](crate::host::encryption) keeps them up to date.

use std::sync::Mutex;

use tokio::sync::Notify;
use vswitch_datapath::encryption::{Keyring, Limits, SystemRandom};

pub struct Keys {
    pub state: Mutex<KeyState>,
    /// Notified when the keyring's next timer or the state of the UDP port may have changed.
    pub changed: Notify,
}

pub struct KeyState {
    pub keyring: Keyring,
    /// Whether the UDP port for encrypted packets is open, or the reason why it cannot be opened.
    pub is_open: Result<bool, String>,
    /// Number of dropped certificate authorities for which the keys have been discarded.
    pub dropped_authorities: u64,
}

impl Default for Keys {
    fn default() -> Keys {
        let keyring = Keyring::new(SystemRandom::new(), Limits::default());
        let state = KeyState { keyring, is_open: Ok(false), dropped_authorities: 0 };
        Keys { state: Mutex::new(state), changed: Notify::new() }
    }
}
