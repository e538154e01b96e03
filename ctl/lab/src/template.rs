//! Renders a topology file that is a Go template. As in containerlab, the template's data comes from files of variables.

use std::collections::BTreeMap;

use vswitch_template::{Problem as Cause, TemplateError, Value, render_topology};

use crate::limits::FILE_BYTES_MAX;
use crate::{Environment, Lab, Place, Problem, yaml};

/// The text that Go prints for a variable that does not exist.
const NO_VALUE: &str = "<no value>";

pub fn is_template(text: &str) -> bool {
    text.contains("{{")
}

/// The data of a template.
#[derive(Debug, Default)]
pub struct Variables(Vec<(Value, Value)>);

impl Variables {
    /// Adds the variables of a YAML or JSON file. Maps are merged by key, and any other value replaces the earlier one.
    ///
    /// # Errors
    /// When the text is not a YAML map.
    pub fn add(&mut self, text: &str) -> Result<(), Problem> {
        match yaml::parse_typed(text)? {
            Value::Map(entries) => self.0 = merged(&self.0, &entries),
            Value::Null => {}
            _ => return Err(Problem::of_file("the variables of a template must be a map")),
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Renders a template with these variables.
    ///
    /// # Errors
    /// When the template is invalid, prints a variable that does not exist outside a YAML comment, or loops over one. Such a loop
    /// would run zero times, and `lab up` would remove the nodes that it defines.
    pub fn render(&self, text: &str) -> Result<String, Problem> {
        let locate = |TemplateError { character, problem }| {
            let before: String = text.chars().take(character.saturating_sub(1)).collect();
            let column = before.chars().rev().take_while(|c| *c != '\n').count() as u64 + 1;
            let place = Place { line: before.matches('\n').count() as u64 + 1, column };
            let advice = match problem {
                Cause::UndefinedRange(_) => "; define it in a --vars file, as [] if it has no elements",
                _ => "",
            };
            Problem::at(place, format!("Go template: {problem}{advice}"))
        };

        let data = if self.is_empty() { Value::Null } else { Value::map(self.0.clone()) };
        let rendered = render_topology(text, &data).map_err(locate)?;

        if rendered.len() > FILE_BYTES_MAX {
            return Err(Problem::of_file(format!(
                "the Go template produces more than {FILE_BYTES_MAX} bytes"
            )));
        }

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

/// Reads a topology file that may be a template. Without variables, a file that cannot be rendered is read as it is, with a
/// warning, because `{{` also occurs in commands such as `docker ps --format`.
///
/// # Errors
/// When the template cannot be rendered, or as [`crate::read`].
pub fn read(
    text: &str,
    variables: &Variables,
    environment: &Environment<'_>,
) -> Result<(Lab, Vec<Problem>), Problem> {
    let problem = match variables.render(text) {
        Ok(rendered) => return crate::read(&rendered, environment),
        Err(problem) if variables.is_empty() => problem,
        Err(problem) => return Err(problem),
    };
    let Ok((lab, mut warnings)) = crate::read(text, environment) else { return Err(problem) };
    let message = format!("{{{{ is taken as text, because the file cannot be rendered: {}", problem.message);
    warnings.insert(0, Problem { message, ..problem });
    Ok((lab, warnings))
}

/// Merges the entries of two maps. Keys match if they print the same, because JSON has `"10"` where YAML has `10`.
fn merged(earlier: &[(Value, Value)], later: &[(Value, Value)]) -> Vec<(Value, Value)> {
    let positions: BTreeMap<String, usize> =
        earlier.iter().map(|(key, _)| key.to_string()).zip(0..).collect();
    let mut all = earlier.to_vec();
    for (key, value) in later {
        let Some(&position) = positions.get(&key.to_string()) else {
            all.push((key.clone(), value.clone()));
            continue;
        };
        all[position].1 = match (&all[position].1, value) {
            (Value::Map(known), Value::Map(entries)) => Value::map(merged(known, entries)),
            _ => value.clone(),
        };
    }
    all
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
            (r#"{{ToJSONPretty (slice 1 (slice "a")) ">" "."}}"#, "[\n>.1,\n>.[\n>..\"a\"\n>.]\n>]"),
            (
                r#"{{conv.Join ("a:b" | strings.Split ":") "+"}} {{strings.ReplaceAll "1" "x" 101}}"#,
                "a+b x0x",
            ),
            (
                r#"{{conv.ToInt "0x10"}} {{conv.ToInt "010"}} {{conv.ToInt "1,000.9"}} {{conv.ToInt 0}}"#,
                "16 8 1000 0",
            ),
            (
                r#"{{net.CIDRHost 258 "10.3.9.9/16"}} {{net.CIDRHost -2 "10.0.0.0/24"}} {{net.CIDRHost 17 "fd00::/64"}}"#,
                "10.3.1.2 10.0.0.254 fd00::11",
            ),
            (
                "{{if .no.thing}}{{range .no.thing}}x{{end}}{{end}}{{range .nothing}}x{{else}}none{{end}}",
                "none",
            ),
        ] {
            assert_eq!(render(text).as_deref(), Ok(expected));
        }
    }

    const TYPED: &str = "{v: 7, 10: top, on: top, vlans: {100: c, 9: a, 0x0a: b}, names: {'10': x, '9': z}, \
        flags: {yes: 1, n: 2}, mixed: {b: 1, 10: 2, 1.5: 3, true: 4, ~: 5, -3: 6}, half: 2.0, \
        scalars: [010, 0o17, 08, 1_000, 1_0.5, +5, 0b11, 0X1f, 1.10, 1e3, .5, y, Off, yEs, tRUE, ~, '010', !!str 5, 1:30, \
        2001-12-14, .inf, _1, 18446744073709551615, 99999999999999999999999]}";

    fn render_typed(text: &str) -> String {
        let mut variables = Variables::default();
        variables.add(TYPED).unwrap();
        variables.render(text).unwrap_or_else(|problem| panic!("{text}: {problem}"))
    }

    /// The expected results come from Go's text/template, with yaml.v2 and containerlab's functions.
    #[test]
    fn keys_and_values_have_the_types_of_yaml() {
        for (text, expected) in [
            (r#"{{range $k, $v := .vlans}}{{printf "%02d" $k}}{{$v}} {{end}}"#, "09a 10b 100c "),
            (
                "{{range $k, $v := .vlans}}{{if gt $k 9}}{{add $k 1}}{{index $.vlans $k}}{{end}}{{end}}",
                "11b101c",
            ),
            ("{{index .vlans 10}} {{if index .vlans 11}}x{{end}}{{.vlans}}", "b map[9:a 10:b 100:c]"),
            (r#"{{range $k, $v := .names}}{{$k}} {{end}}{{index . "10"}} {{.on}}"#, "10 9 top top"),
            (
                "{{range $k, $v := .flags}}{{$k}} {{if $k}}{{$v}} {{end}}{{end}}{{index .flags false}}",
                "false true 1 2",
            ),
            ("{{.mixed}}", "map[<nil>:5 b:1 -3:6 10:2 1.5:3 true:4]"),
            (
                "{{.scalars}}",
                "[8 15 8 1000 10.5 5 3 31 1.1 1000 0.5 true false yEs tRUE <nil> 010 5 1:30 2001-12-14 +Inf _1 18446744073709551615 1e+23]",
            ),
            (r#"{{seq (div .v 2)}} {{seq "0x2" 3.9}} {{seq true}} {{ToJSON .half}}"#, "[1 2 3] [2 3] [1] 2"),
            (
                r#"{{printf "%d %d %T %05.1f" (idiv 7.9 .half) (rem (div .v 1) 4) (mul .half 1) .half}}"#,
                "3 3 float64 002.0",
            ),
            (
                r#"{{add "010" "1,000"}} {{add true "0b11"}} {{conv.ToInt "-0x10"}} {{add "08" 1}}"#,
                "1008 4 -16 9",
            ),
        ] {
            assert_eq!(render_typed(text), expected, "{text}");
        }
    }

    #[test]
    fn typed_keys_also_work_as_strings() {
        for (text, expected) in [
            (r#"{{index .vlans "9"}} {{.flags.n}} {{ToJSON .flags}}"#, r#"a 2 {"n":2,"yes":1}"#),
            (
                r#"{{range $k, $v := .vlans}}{{if eq $k "9"}}{{printf "v%s" $k}} {{len $k}} {{index $.names $k}}{{end}}{{end}}"#,
                "v9 1 z",
            ),
        ] {
            assert_eq!(render_typed(text), expected, "{text}");
        }
        let mut variables = Variables::default();
        variables.add("m: {10: a, 9: b}").unwrap();
        variables.add(r#"{"m": {"10": "c"}}"#).unwrap();
        variables.add("m: {1: d}\ntext: >-\n  010\n").unwrap();
        assert_eq!(variables.render("{{.m}} {{.text}}").unwrap(), "map[1:d 9:b 10:c] 010");
        assert!(variables.add("m: {[1]: a}").unwrap_err().message.contains("a key must not be a list"));
    }

    #[test]
    fn mistakes_in_templates_are_refused_by_name() {
        for (text, expected) in [
            ("a: b\nimage: {{ .tag }}", "undefined variable in 'image: <no value>'"),
            ("a: b\nc: {{ strings.Cut 1 }}", "line 2, column 7: Go template: unknown function 'strings.Cut'"),
            ("{{json .name}}", "unknown function 'json'"),
            ("{{range .spines}}x{{end}}", "loops over 'spines', which is not defined; define it"),
            ("{{range seq 2}}{{range $.leaves.names}}x{{end}}{{end}}", "loops over 'leaves.names'"),
            (r#"{{$all := index . "spines"}}{{range $all}}x{{end}}"#, "loops over '$all'"),
            (r#"{{net.CIDRHost 256 "10.0.0.0/24"}}"#, "256 is out of range"),
            (r#"{{net.CIDRHost 1 "10.0.0.0/33"}}"#, "is not an IP prefix"),
            ("{{$a := 1}}{{range 99}}{{$a = slice $a $a}}{{end}}", "'slice' would build a list"),
            (
                r#"{{$s := printf "%2000s" ""}}{{len (strings.Split "" (strings.ReplaceAll " " $s $s))}}"#,
                "the template needs more than",
            ),
            (r#"{{range 2}}{{printf "%999999s" "{}"}}{{end}}"#, "produces more than 1048576 bytes"),
            ("{{idiv 1 0}}", "'idiv' overflows or divides by zero"),
            ("{{seq 99999999999}}", "the template needs more than"),
            ("{{add .nothing 1}}", "'add' cannot be applied to <no value>"),
        ] {
            let message = render(text).unwrap_err();
            assert!(message.contains(expected), "no `{expected}` in {message}");
        }
        assert!(Variables::default().add("[1]").is_err());
        let mut long_key = Variables::default();
        long_key.add(&format!("m: {{{}: 1}}", "k".repeat(500))).unwrap();
        let doubled = long_key.render("{{$a := .m}}{{range 8}}{{$a = slice $a $a}}{{end}}");
        assert!(doubled.unwrap_err().message.contains("'slice' would build a list"));
    }

    #[test]
    fn braces_are_text_in_a_file_without_variables_that_is_no_template() {
        let environment =
            Environment { variable: &|_| None, directory: "/srv", home: "", host: "", name: None };
        let read = |nodes: &str, variables: &Variables| {
            read(&format!("name: x\ntopology:\n  nodes:\n    {nodes}\n"), variables, &environment)
        };
        let (none, mut some) = (Variables::default(), Variables::default());
        some.add("name: x").unwrap();
        for format in
            ["{{.Id}}", "{{json .}}", "{{.}}", "{{range .Mounts}}{{.Name}}{{end}}", "{{ a | b", "{{.A.B}}"]
        {
            let (lab, warnings) = read(&format!("a: {{cmd: \"ps -f '{format}'\"}}"), &none).unwrap();
            assert_eq!(lab.nodes["a"].cmd[2], format);
            assert!(warnings[0].message.starts_with("{{ is taken as text"), "{warnings:?}");
        }
        assert!(read("a: {cmd: 'ps -f {{.Id}}'}", &some).unwrap_err().message.contains("undefined variable"));
        let looped = |over: &str| read(&format!("{{{{range {over}}}}}\n    n{{{{.}}}}:\n{{{{end}}}}"), &none);
        assert!(looped(".leaves").unwrap_err().message.contains("--vars"));
        assert_eq!(looped("seq 2").unwrap().0.nodes.len(), 2);
    }
}
