//! Describes the errors in a configuration file in the terms of TOML, instead of those of Rust and serde.

/// Formats an error with its line number and, if that line has one, its key.
pub(super) fn describe(text: &str, error: &toml::de::Error) -> String {
    let message = reword(error.message());
    let Some(span) = error.span() else { return message };

    let before = text.get(..span.start).unwrap_or_default();
    let number = before.matches('\n').count() + 1;
    let line = text.lines().nth(number - 1).unwrap_or_default();
    match line.split_once('=') {
        Some((key, _)) => format!("line {number}, {}: {message}", key.trim()),
        None => format!("line {number}: {message}"),
    }
}

fn reword(message: &str) -> String {
    let (found, expected) = message.rsplit_once(", expected ").unwrap_or((message, ""));

    if found.starts_with("unknown field") {
        return format!("unknown key; expected {expected} (the long flags in vswitchd --help)");
    }
    if found.starts_with("unknown variant") {
        return format!("expected {}", expected.replace('`', "\""));
    }
    if found.starts_with("invalid type") || found.starts_with("invalid value") {
        return format!("expected {}", describe_type(expected));
    }

    // The toml crate says this about a setting with named values, if the value is not a string.
    if found.starts_with("wanted ") {
        return "expected one of the values in vswitchd --help, in quotes".into();
    }

    message.lines().next().unwrap_or_default().into()
}

/// Translates serde's name for the type of a setting.
fn describe_type(name: &str) -> &str {
    match name {
        "u16" => "a whole number from 0 to 65535, without quotes",
        "u32" => "a whole number from 0 to 4294967295, without quotes",
        "usize" => "a whole number that is not negative, without quotes",
        "a boolean" => "true or false, without quotes",
        "a sequence" => "a list in square brackets",
        "a string" => "a string in quotes",
        "path string" => "a path in quotes",
        "IP address" => "an IP address in quotes",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};

    use super::super::Raw;
    use super::*;

    fn error_in(text: &str) -> Option<String> {
        toml::from_str::<Raw>(text).err().map(|error| describe(text, &error))
    }

    #[test]
    fn a_wrong_value_is_described_by_what_is_expected() {
        for (text, expected) in [
            (
                "vxlan-port = 70000",
                "line 1, vxlan-port: expected a whole number from 0 to 65535, without quotes",
            ),
            ("pin-cpus = 1", "line 1, pin-cpus: expected a list in square brackets"),
            ("no-tso = \"yes\"", "line 1, no-tso: expected true or false, without quotes"),
            ("ports = \"tun\"", "line 1, ports: expected one of \"auto\", \"tap\", \"veth\""),
            ("log-format = \"xml\"", "line 1, log-format: expected \"text\" or \"json\""),
        ] {
            assert_eq!(error_in(text).as_deref(), Some(expected));
        }
    }

    #[test]
    fn no_value_of_any_setting_draws_rust_terms_or_advice_about_keys() {
        const TERMS: [&str; 12] = [
            "u16",
            "u32",
            "u64",
            "usize",
            "i64",
            "sequence",
            "variant",
            "invalid type",
            "struct",
            "enum",
            "wanted",
            "keys",
        ];
        let values = [
            "-1",
            "99999999999999999999",
            "1.5",
            "true",
            "\"x\"",
            "[-1]",
            "[\"x\"]",
            "{}",
            "{ a = 1 }",
            "2020-01-01",
        ];

        for setting in Raw::augment_args(Command::new("vswitchd")).get_arguments() {
            for value in values {
                let text = format!("{} = {value}", setting.get_long().unwrap());
                let message = error_in(&text).unwrap_or_default();
                println!("{text}: {message}");
                assert!(TERMS.iter().all(|term| !message.contains(term)), "{text}: {message}");
            }
        }
    }
}
