//! Fuzz target for the templates of `--format` and of topology files.

use serde_json::json;
use vswitch_template::{BYTES_MAX, OUTPUT_BYTES_MAX, Template, Value, render_topology};

/// Parses any text as a template and renders it. The output respects its limits, and error positions lie
/// within the template.
///
/// # Panics
/// If a property does not hold.
pub fn template(data: &[u8]) {
    let source = String::from_utf8_lossy(data);
    let value = Value::of(&json!({
        "Name": "/web", "ID": "f00", "Pid": 7, "Ratio": 1.5, "Running": true, "None": null,
        "Args": ["-c", "<3", "é"], "Labels": {"app": "x y", "tier": ""},
        "Networks": {"bridge": {"IPAddress": "172.17.0.2", "Aliases": []}},
    }));
    let value = value.expect("JSON is a value");
    let render = |template: Template| {
        let _ = template.render_headings(&value);
        template.render(&value)
    };
    let formats = [source.parse(), Template::of_list(&source)].map(|parsed| parsed.and_then(render));
    for rendered in formats.into_iter().chain([render_topology(&source, &value)]) {
        match rendered {
            Ok(text) => assert!(text.len() <= OUTPUT_BYTES_MAX && source.len() <= BYTES_MAX),
            Err(error) => {
                assert!((1..=source.chars().count() + 1).contains(&error.character), "{error}");
                assert!(!error.to_string().is_empty());
            }
        }
    }
}
