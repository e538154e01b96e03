//! The supported versions of the CNI specification, and the commands in each.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::failure::Failure;
use super::spelling;

/// Reply to `VERSION`.
pub(super) static VERSIONS: LazyLock<Value> = LazyLock::new(
    || json!({ "cniVersion": Version::NEWEST.text(), "supportedVersions": Version::ALL.map(Version::text) }),
);

/// Version of the specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    V0_3_0,
    V0_3_1,
    V0_4,
    V1_0,
    V1_1,
}

impl Version {
    pub(super) const ALL: [Version; 5] =
        [Version::V0_3_0, Version::V0_3_1, Version::V0_4, Version::V1_0, Version::V1_1];
    pub(super) const NEWEST: Version = Version::V1_1;

    pub(super) const fn text(self) -> &'static str {
        match self {
            Version::V0_3_0 => "0.3.0",
            Version::V0_3_1 => "0.3.1",
            Version::V0_4 => "0.4.0",
            Version::V1_0 => "1.0.0",
            Version::V1_1 => "1.1.0",
        }
    }
}

/// A CNI command, as given in `CNI_COMMAND`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

impl Step {
    pub(super) const ALL: [(&str, Step); 6] = [
        ("ADD", Step::Add),
        ("DEL", Step::Del),
        ("CHECK", Step::Check),
        ("GC", Step::Gc),
        ("STATUS", Step::Status),
        ("VERSION", Step::Version),
    ];

    /// Returns the oldest supported version that has this command.
    const fn since(self) -> Version {
        match self {
            Step::Add | Step::Del | Step::Version => Version::V0_3_0,
            Step::Check => Version::V0_4,
            Step::Gc | Step::Status => Version::V1_1,
        }
    }
}

/// Parses a configuration as JSON, and checks that its `cniVersion` supports the command.
pub(super) fn of(config: &[u8], step: Step) -> Result<(Version, Map<String, Value>), Failure> {
    let object = spelling::parse(config).map_err(|e| {
        Failure::new(Failure::DECODING, format!("the configuration is not a JSON object: {e}"))
    })?;
    let version = object.get("cniVersion").and_then(Value::as_str).unwrap_or_default();
    let known = Version::ALL.into_iter().find(|known| known.text() == version);
    let usable = known.filter(|known| *known >= step.since());
    let message = || {
        let since = Version::ALL.into_iter().filter(|known| *known >= step.since()).map(Version::text);
        let since = since.collect::<Vec<_>>().join(", ");
        format!("cniVersion is {version:?}, but this command requires one of {since}")
    };
    let version = usable.ok_or_else(|| Failure::new(Failure::VERSION, message()))?;
    Ok((version, object))
}
