//! Configuration-only networks and networks created from them. Docker's `--config-only`, `--config-from` and `--attachable` are
//! stored as reserved options, which users cannot set directly.

use std::collections::BTreeMap;

use vswitch_proto::api::NetworkCreate;

use super::Network;

/// Reserved option that marks a configuration-only network and holds its configuration as JSON. Containers cannot be connected to
/// such a network.
pub const CONFIG_ONLY_OPTION: &str = "vswitch.config-only";
pub const CONFIG_FROM_OPTION: &str = "vswitch.config-from";
pub const ATTACHABLE_OPTION: &str = "vswitch.attachable";

/// Reserved option: name of the third-party network driver that creates the network's interfaces.
pub const EXTERNAL_DRIVER_OPTION: &str = "vswitch.external-driver";

/// Reserved option: the third-party IPAM driver that assigns the network's addresses, and the pools that it returned, as JSON.
pub const EXTERNAL_IPAM_OPTION: &str = "vswitch.external-ipam";

/// Whether an option is reserved for internal use rather than set by the user.
pub fn is_reserved(option: &str) -> bool {
    const EXTERNAL: [&str; 2] = [EXTERNAL_DRIVER_OPTION, EXTERNAL_IPAM_OPTION];
    matches!(option, CONFIG_ONLY_OPTION | CONFIG_FROM_OPTION | ATTACHABLE_OPTION)
        || EXTERNAL.contains(&option)
}

impl Network {
    pub fn is_config_only(&self) -> bool {
        self.options.contains_key(CONFIG_ONLY_OPTION)
    }

    /// Returns the stored template if this is a configuration-only network.
    pub fn configuration(&self) -> Option<NetworkCreate> {
        serde_json::from_str(self.options.get(CONFIG_ONLY_OPTION)?).ok()
    }

    pub fn config_from(&self) -> Option<&str> {
        self.options.get(CONFIG_FROM_OPTION).map(String::as_str)
    }

    /// Returns the name of the third-party driver that creates the network's interfaces, if any.
    pub fn external_driver(&self) -> Option<&str> {
        self.options.get(EXTERNAL_DRIVER_OPTION).map(String::as_str)
    }

    pub fn is_attachable(&self) -> bool {
        self.options.contains_key(ATTACHABLE_OPTION)
    }

    pub fn driver_options(&self) -> BTreeMap<String, String> {
        let given = self.options.iter().filter(|(option, _)| !is_reserved(option));
        given.map(|(option, value)| (option.clone(), value.clone())).collect()
    }
}
