//! Implements `--format` for lists and for single objects.
#![deny(clippy::disallowed_methods)]

use std::str::FromStr;
use std::sync::Arc;

use serde::Serialize;
use vswitch_template::{OUTPUT_BYTES_MAX, Problem, STEPS_MAX, Template, TemplateError, Value};

use crate::table;

/// The output format of a list.
#[derive(Debug, Clone, Default)]
pub enum ListFormat {
    #[default]
    Table,
    /// `table TEMPLATE`, where tabs in the template separate the columns.
    TableOf(Template),
    /// One JSON object per line.
    Json,
    /// `key: value` lines.
    Raw,
    Template(Template),
}

impl FromStr for ListFormat {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<ListFormat, TemplateError> {
        match text {
            "" | "table" => Ok(ListFormat::Table),
            "json" => Ok(ListFormat::Json),
            "raw" => Ok(ListFormat::Raw),
            _ => match text.strip_prefix("table") {
                Some(columns) => Ok(ListFormat::TableOf(Template::of_list(columns.trim_matches(' '))?)),
                None => Ok(ListFormat::Template(Template::of_list(text.trim_matches(' '))?)),
            },
        }
    }
}

/// The output format of a single object.
#[derive(Debug, Clone, Default)]
pub enum ItemFormat {
    #[default]
    Json,
    Template(Template),
}

impl FromStr for ItemFormat {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<ItemFormat, TemplateError> {
        if matches!(text, "" | "json") {
            Ok(ItemFormat::Json)
        } else {
            Ok(ItemFormat::Template(text.parse()?))
        }
    }
}

/// The columns and template fields of a list command.
pub struct Listing {
    /// The columns of the default table, as pairs of heading and template.
    pub columns: &'static [(&'static str, &'static str)],
    /// Space-separated names of the fields that `table TEMPLATE` can use.
    pub fields: &'static str,
    /// Headings for the fields whose heading cannot be derived from the field name.
    pub headings: &'static [(&'static str, &'static str)],
    /// Template for `-q`.
    pub quiet: &'static str,
}

impl Listing {
    /// Checks a template for unknown fields before any rows are fetched. Other errors are ignored, because `row` is only an empty
    /// placeholder.
    ///
    /// # Errors
    /// When the template uses a field that rows do not have.
    pub fn check<T: Serialize>(&self, format: &ListFormat, row: &T) -> Result<(), TemplateError> {
        match self.print(format, false, &[row]) {
            Err(error) if matches!(error.problem, Problem::NoField { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    /// Formats a list.
    ///
    /// # Errors
    /// When the template fails for a row.
    pub fn print<T: Serialize>(
        &self,
        format: &ListFormat,
        quiet: bool,
        rows: &[T],
    ) -> Result<String, TemplateError> {
        let values = rows.iter().map(|row| Value::of(row).expect("rows are plain structs"));
        self.print_values(format, quiet, values.collect())
    }

    fn print_values(
        &self,
        format: &ListFormat,
        quiet: bool,
        values: Vec<Value>,
    ) -> Result<String, TemplateError> {
        match format {
            ListFormat::Table if quiet => lines(&builtin(self.quiet), &values),
            ListFormat::Table => {
                let templates: Vec<Template> =
                    self.columns.iter().map(|(_, template)| builtin(template)).collect();
                let mut cells = vec![self.columns.iter().map(|(heading, _)| (*heading).into()).collect()];
                for value in &values {
                    cells.push(templates.iter().map(|t| t.render(value)).collect::<Result<_, _>>()?);
                }
                Ok(table::layout(&cells))
            }
            ListFormat::TableOf(template) => {
                let mut rows = vec![template.render_headings(&self.heading_values())?];
                rows.extend(template.render_each(&values.iter().map(escaped).collect::<Vec<_>>())?);
                table_of(&rows).ok_or(TemplateError { character: 1, problem: Problem::TooExpensive })
            }
            ListFormat::Raw => {
                lines(&builtin(&self.raw(quiet)), &values.iter().map(escaped).collect::<Vec<_>>())
            }
            ListFormat::Json => Ok(values.iter().map(json_line).collect()),
            ListFormat::Template(template) => lines(template, &values),
        }
    }

    /// Builds the template for `--format raw`: one line per column, followed by an empty line. If `quiet` is set, it has only the
    /// column that `-q` prints.
    fn raw(&self, quiet: bool) -> String {
        let line = |(heading, template): &(&str, &str)| {
            format!("{}: {template}", heading.to_lowercase().replace(' ', "_"))
        };
        match self.columns.iter().find(|(_, template)| quiet && *template == self.quiet) {
            Some(column) => line(column),
            None => self.columns.iter().map(|column| line(column) + "\n").collect(),
        }
    }

    fn heading_values(&self) -> Value {
        let label = ("Label".into(), Value::Lookup(Default::default()));
        let headings = self.fields.split_whitespace().map(|field| {
            let named = self.headings.iter().find(|(name, _)| *name == field);
            (field.into(), named.map_or_else(|| heading(field).into(), |(_, heading)| Value::from(*heading)))
        });
        Value::Struct(headings.chain([label]).collect())
    }
}

/// Derives a column heading from a field name. Both `engine_version` and `EngineVersion` become `ENGINE VERSION`.
fn heading(field: &str) -> String {
    let mut heading = String::new();
    for c in field.chars() {
        if c.is_uppercase() && heading.ends_with(|before: char| before.is_lowercase()) {
            heading.push(' ');
        }
        heading.push(if c == '_' { ' ' } else { c });
    }
    heading.to_uppercase()
}

fn builtin(template: &str) -> Template {
    template.parse().expect("templates of the program itself are valid")
}

/// Escapes the control characters in all strings of a value. Control characters in the template itself, such as tabs between
/// columns, are not affected.
fn escaped(value: &Value) -> Value {
    let entries = |entries: &[(Arc<str>, Value)]| {
        entries.iter().map(|(key, value)| (table::escaped(key).into(), escaped(value))).collect()
    };
    match value {
        Value::String(text) => table::escaped(text).into(),
        Value::List(items) => Value::List(items.iter().map(escaped).collect()),
        Value::Struct(fields) => Value::Struct(entries(fields)),
        Value::Map(map) => {
            Value::map(map.iter().map(|(key, value)| (escaped(key), escaped(value))).collect())
        }
        Value::Lookup(map) => Value::Lookup(entries(map)),
        Value::Null | Value::Unset | Value::UnsetMap | Value::Bool(_) | Value::Number(_) | Value::Key(_) => {
            value.clone()
        }
    }
}

/// Lays out rows whose cells are separated by tabs. Returns `None` if the table would exceed the limits for templates.
fn table_of(rows: &[String]) -> Option<String> {
    if rows.iter().flat_map(|row| row.matches('\t')).nth(STEPS_MAX).is_some() {
        return None;
    }
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| row.split('\t').map(String::from).collect()).collect();
    table::layout_verbatim(&cells, OUTPUT_BYTES_MAX)
}

/// Renders one line for each value.
pub fn lines(template: &Template, values: &[Value]) -> Result<String, TemplateError> {
    Ok(template.render_each(values)?.iter().flat_map(|line| [line.as_str(), "\n"]).collect())
}

fn json_line(value: &Value) -> String {
    serde_json::to_string(value).expect("a value is JSON") + "\n"
}

/// Formats a single object as JSON or with a template. If `format` is `None`, calls `for_people` to produce the default
/// human-readable text.
///
/// # Errors
/// When the template fails.
pub fn show<T: Serialize>(
    format: Option<&ItemFormat>,
    object: &T,
    for_people: impl FnOnce(&T) -> String,
) -> Result<String, TemplateError> {
    let Some(format) = format else { return Ok(for_people(object)) };
    let value = Value::of(object).expect("responses of the API are JSON");
    match format {
        ItemFormat::Json => Ok(pretty(&value)),
        ItemFormat::Template(template) => Ok(template.render(&value)? + "\n"),
    }
}

/// Formats JSON with Docker's indentation of four spaces, and a newline.
pub fn pretty(value: &Value) -> String {
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    value
        .serialize(&mut serde_json::Serializer::with_formatter(&mut out, formatter))
        .expect("a value is JSON");
    out.push(b'\n');
    String::from_utf8(out).expect("JSON is UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Item {
        #[serde(rename = "ID")]
        id: &'static str,
        name: &'static str,
    }

    const LISTING: Listing = Listing {
        columns: &[("NETWORK ID", "{{.ID}}"), ("NAME", "{{.Name}}")],
        fields: "ID Name",
        headings: &[("ID", "NETWORK ID")],
        quiet: "{{.ID}}",
    };

    fn print(format: &str, quiet: bool) -> Result<String, String> {
        let rows = [Item { id: "7fca4eb8c647", name: "bridge" }, Item { id: "9f904ee27bf5", name: "none" }];
        let format: ListFormat = format.parse().map_err(|e: TemplateError| e.to_string())?;
        LISTING.print(&format, quiet, &rows).map_err(|e| e.to_string())
    }

    #[test]
    fn lists_are_printed_in_every_format() {
        for (format, quiet, expected) in [
            ("table", false, "NETWORK ID     NAME\n7fca4eb8c647   bridge\n9f904ee27bf5   none\n"),
            ("table", true, "7fca4eb8c647\n9f904ee27bf5\n"),
            (
                "table {{.Name}}\\t{{.ID}}",
                false,
                "NAME      NETWORK ID\nbridge    7fca4eb8c647\nnone      9f904ee27bf5\n",
            ),
            (
                "json",
                false,
                "{\"ID\":\"7fca4eb8c647\",\"Name\":\"bridge\"}\n{\"ID\":\"9f904ee27bf5\",\"Name\":\"none\"}\n",
            ),
            ("", true, "7fca4eb8c647\n9f904ee27bf5\n"),
            (
                "raw",
                false,
                "network_id: 7fca4eb8c647\nname: bridge\n\nnetwork_id: 9f904ee27bf5\nname: none\n\n",
            ),
            ("raw", true, "network_id: 7fca4eb8c647\nnetwork_id: 9f904ee27bf5\n"),
            ("table{{upper .Name}}", false, "NAME\nBRIDGE\nNONE\n"),
            ("{{.Name}}", false, "bridge\nnone\n"),
            ("{{.Name}}: {{upper .Name}}", true, "bridge: BRIDGE\nnone: NONE\n"),
        ] {
            assert_eq!(print(format, quiet).as_deref(), Ok(expected), "{format}");
        }
        assert!(print("{{.Nope}}", false).unwrap_err().contains("can't evaluate field Nope"));
        assert!(print("table {{.Nope}}", false).unwrap_err().contains("can't evaluate field Nope"));
        assert!(print("{{", false).is_err());
        let check =
            |format: &str| LISTING.check(&format.parse().unwrap(), &Item { id: "", name: "" }).is_ok();
        assert!(check("{{slice .Name 1}}") && check("table {{index .ID 0}}") && !check("{{.Nope}}"));
    }

    #[test]
    fn inspected_things_are_indented_by_four() {
        assert_eq!(
            pretty(&Value::of(&[Item { id: "a", name: "b" }][..]).unwrap()),
            "[\n    {\n        \"ID\": \"a\",\n        \"Name\": \"b\"\n    }\n]\n"
        );
        assert_eq!(pretty(&Value::of(&Vec::<Item>::new()).unwrap()), "[]\n");
        assert!(matches!("json".parse(), Ok(ItemFormat::Json)));
        assert!("{{.".parse::<ItemFormat>().is_err());
    }
}
