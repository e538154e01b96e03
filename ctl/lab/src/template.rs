//! Renders a topology file that is a Go template. As in containerlab, the template's data comes from files of variables.

use serde_json::Value as Json;
use vswitch_template::{Template, TemplateError, Value};

use crate::{Place, Problem, yaml};

/// The text that Go prints for a variable that does not exist.
const NO_VALUE: &str = "<no value>";

pub fn is_template(text: &str) -> bool {
    text.contains("{{")
}

/// The data of a template.
#[derive(Debug, Default)]
pub struct Variables(serde_json::Map<String, Json>);

impl Variables {
    /// Adds the variables of a YAML or JSON file. Maps are merged by key, and any other value replaces the earlier one.
    ///
    /// # Errors
    /// When the text is not a YAML map.
    pub fn add(&mut self, text: &str) -> Result<(), Problem> {
        match yaml::deserialize(text)? {
            Json::Object(entries) => merge(&mut self.0, entries),
            Json::Null => {}
            _ => return Err(Problem::of_file("the variables of a template must be a map")),
        }
        Ok(())
    }

    /// Renders a template with these variables.
    ///
    /// # Errors
    /// When the template is invalid, or prints a variable that does not exist outside a YAML comment.
    pub fn render(&self, text: &str) -> Result<String, Problem> {
        let locate = |TemplateError { character, problem }| {
            let before: String = text.chars().take(character.saturating_sub(1)).collect();
            let column = before.chars().rev().take_while(|c| *c != '\n').count() as u64 + 1;
            let place = Place { line: before.matches('\n').count() as u64 + 1, column };
            Problem::at(place, format!("Go template: {problem}"))
        };
        // A loop over a missing variable runs zero times, so `lab up` would remove the nodes that the loop defines.
        let loops_over_variable = |action: &str| {
            let action = action.split("}}").next().unwrap_or_default().trim_start_matches(['-', ' ']);
            action.starts_with("range ") && (action.contains(" .") || action.contains("$."))
        };
        if self.0.is_empty() && text.split("{{").skip(1).any(loops_over_variable) {
            return Err(Problem::of_file(
                "the Go template loops over a variable, but has none; pass its variables with --vars",
            ));
        }
        let data = Value::of(&self.0).map_err(Problem::of_file)?;
        let rendered =
            text.parse::<Template>().and_then(|template| template.render(&data)).map_err(locate)?;
        let lacks_value = |line: &&str| line.contains(NO_VALUE) && !line.starts_with('#');
        if let Some(line) = rendered.lines().map(str::trim).find(lacks_value) {
            return Err(Problem::of_file(format!(
                "the Go template uses an undefined variable in '{line}'; pass its variables with --vars, or write a literal \
                 {{{{ as {{{{\"{{{{\"}}}}"
            )));
        }
        Ok(rendered)
    }
}

fn merge(known: &mut serde_json::Map<String, Json>, entries: serde_json::Map<String, Json>) {
    for (key, value) in entries {
        match (known.get_mut(&key), value) {
            (Some(Json::Object(inner)), Json::Object(entries)) => merge(inner, entries),
            (_, value) => drop(known.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> Result<String, String> {
        let mut variables = Variables::default();
        variables.add("leaves: {count: 2, image: old}\nname: x").unwrap();
        variables.add(r#"{"leaves": {"image": "new"}}"#).unwrap();
        variables.render(text).map_err(|problem| problem.to_string())
    }

    #[test]
    fn templates_have_variables_and_arithmetic() {
        for (text, expected) in [
            ("{{range $n := seq 1 .leaves.count}}l{{$n}}: {{$.leaves.image}} {{end}}", "l1: new l2: new "),
            ("{{seq 3}} {{seq 8 3 2}} {{seq 1 5 0}}", "[1 2 3] [8 6 4] []"),
            (
                r#"{{add 1 "2"}} {{subtract 1 3}} {{mul 1.5 3}} {{div 7 2}} {{idiv 7 2}} {{rem 7 2}}"#,
                "3 -2 4.5 3.5 3 1",
            ),
            ("{{ToJSON .leaves}}", r#"{"count":2,"image":"new"}"#),
            (r#"-f '{{"{{"}}.Id}}'"#, "-f '{{.Id}}'"),
            (" # {{.nothing}}", " # <no value>"),
        ] {
            assert_eq!(render(text).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn mistakes_in_templates_are_refused_by_name() {
        for (text, expected) in [
            ("a: b\nimage: {{ .tag }}", "undefined variable in 'image: <no value>'"),
            ("a: b\nc: {{ strings.Split 1 }}", "line 2, column 7: Go template: unknown function 'strings"),
            ("{{idiv 1 0}}", "'idiv' overflows or divides by zero"),
            ("{{seq 99999999999}}", "the template needs more than"),
            ("{{add .nothing 1}}", "'add' cannot be applied to <no value>"),
        ] {
            let message = render(text).unwrap_err();
            assert!(message.contains(expected), "no `{expected}` in {message}");
        }
        assert!(Variables::default().add("[1]").is_err());
        let without_variables =
            |text| Variables::default().render(text).map_err(|problem| problem.to_string());
        assert!(without_variables("{{- range $leaf := .leaves }}x{{end}}").unwrap_err().contains("--vars"));
        assert_eq!(without_variables("{{range seq 2}}{{ . }}{{end}}").as_deref(), Ok("12"));
    }
}
