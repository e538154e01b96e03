//! Generates the default configuration file from the flag definitions, with one commented-out line per setting.

use std::any::TypeId;

use clap::{Arg, Args, Command};

use super::Raw;

const INTRODUCTION: &str = "\
# Settings of the system-wide vswitchd. To change one, remove the # at the beginning of its line, and restart the daemon:
#
#     systemctl restart vswitchd
#
# Each line shows the default, or an example if the default is not a fixed value. Command-line flags and the variables
# VSWITCH_* take precedence over this file.

";

/// Values to show for settings whose default is not a fixed value.
const EXAMPLES: &[(&str, &str)] = &[
    ("socket-group", r#""vswitch""#),
    ("node-name", r#""host1""#),
    ("listen", r#""10.8.0.1:7946""#),
    ("advertise", r#""203.0.113.1:7946""#),
    ("vtep", r#""10.8.0.1""#),
    ("underlay-mtu", "1500"),
    ("cluster-store", r#""raft://10.8.0.2:7946""#),
    ("join-token-file", r#""/etc/vswitch/token""#),
    ("workers", "1"),
    ("pin-cpus", "[1]"),
    ("default-address-pool", r#"["base=10.10.0.0/16,size=24"]"#),
    ("bip", r#""10.112.0.1/16""#),
    ("egress-deny", r#"["10.0.0.0/8"]"#),
    ("egress-allow", r#"["172.18.0.0/16"]"#),
    ("metrics-listen", r#""127.0.0.1:9469""#),
    ("docker-plugin", r#""/run/docker/plugins/vswitch.sock""#),
];

/// Returns the default configuration file, in which every setting is commented out.
pub fn default_file() -> String {
    let command = Raw::augment_args(Command::new("vswitchd"));
    command.get_arguments().fold(String::from(INTRODUCTION), |text, setting| text + &line(setting))
}

fn line(setting: &Arg) -> String {
    let key = setting.get_long().unwrap_or_default();
    let help = setting.get_help().map(ToString::to_string).unwrap_or_default();
    if let Some((_, example)) = EXAMPLES.iter().find(|(name, _)| *name == key) {
        return format!("#{key} = {example}  # {help}\n");
    }
    if setting.get_value_parser().type_id() == TypeId::of::<bool>() {
        return format!("#{key} = false  # {help}\n");
    }
    let (text, default) = help.split_once(" [default: ").unwrap_or((help.as_str(), ""));
    // Use only the system default. The text after the semicolon is the default for rootless mode.
    let default = default.trim_end_matches(']').split(';').next().unwrap_or_default();
    let value = if default.parse::<u32>().is_ok() { default.into() } else { format!("{default:?}") };
    format!("#{key} = {value}  # {text}\n")
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;
    use super::*;

    #[test]
    fn each_setting_has_one_line_that_can_be_put_into_effect() {
        let text = default_file();
        let settings: Vec<&str> = text.trim_start_matches(INTRODUCTION).lines().collect();
        let flags = Raw::augment_args(Command::new("vswitchd")).get_arguments().count();
        assert_eq!(settings.len(), flags);
        let defaults = load(&[], None).unwrap();
        assert_eq!(load(&[], Some(&text)).unwrap(), defaults, "no setting is in effect");
        for line in settings {
            let line = line.strip_prefix('#').unwrap();
            let (key, _) = line.split_once(" = ").unwrap();
            // Some settings require `listen`.
            let listen = if key == "listen" { "" } else { "listen = \"10.8.0.1\"\n" };
            let store = if key == "join-token-file" { "cluster-store = \"raft://a\"\n" } else { "" };
            let changed = load(&[], Some(&format!("{listen}{store}{line}"))).unwrap();
            if !EXAMPLES.iter().any(|(name, _)| *name == key) {
                assert_eq!(changed, load(&[], Some(listen)).unwrap(), "{line} is not the default");
            }
        }
    }
}
