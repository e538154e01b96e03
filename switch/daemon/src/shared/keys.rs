//! The keys of encrypted networks. [`paths::encryption`](crate::paths::encryption) keeps them up to date.

use std::env;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use vswitch_datapath::encryption::{Keyring, Limits, SystemRandom, cpu_has_aes};

/// Environment variable that makes a debug build behave as on a CPU without AES instructions.
const PRETEND_NO_AES: &str = "VSWITCH_PRETEND_NO_AES";
/// Environment variable that shortens the interval at which a debug build replaces keys, in milliseconds.
const RENEWAL_MS: &str = "VSWITCH_KEY_RENEWAL_MS";

pub struct Keys {
    pub state: Mutex<KeyState>,
    /// Notified when the keyring's next timer or the state of the UDP port may have changed.
    pub changed: Notify,
    /// Whether this node offers AES to its peers.
    pub has_aes: bool,
}

pub struct KeyState {
    pub keyring: Keyring,
    /// Whether the UDP port for encrypted packets is open, or the reason why it cannot be opened.
    pub is_open: Result<bool, String>,
    /// Number of changes to the trusted certificate authorities for which the keys have been discarded.
    pub trust_changes: u64,
    /// Total time that the host had spent in system suspend when the keys were last discarded.
    pub suspended: Duration,
}

impl Default for Keys {
    fn default() -> Keys {
        let variable = |name| env::var(name).ok().filter(|_| cfg!(debug_assertions));
        let mut limits = Limits::default();
        if let Some(ms) = variable(RENEWAL_MS).and_then(|ms| ms.parse().ok()) {
            limits.renew_after = limits.renew_after.min(Duration::from_millis(ms));
        }
        let keyring = Keyring::new(SystemRandom::new(), limits);
        let state = KeyState { keyring, is_open: Ok(false), trust_changes: 0, suspended: Duration::ZERO };
        let has_aes = cpu_has_aes() && variable(PRETEND_NO_AES).is_none();
        Keys { state: Mutex::new(state), changed: Notify::new(), has_aes }
    }
}
