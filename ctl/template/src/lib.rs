//! Go's text/template, as used by Docker's `--format` and by containerlab. This crate does no I/O: it renders a [`Value`] to text.
//!
//! | syntax | meaning |
//! | --- | --- |
//! | `{{.}}`, `{{.A.B}}`, `{{$}}`, `{{$.A}}`, `{{(f X).A}}`, `{{.Label "key"}}` | the current value, a field, a field of the outermost value, a method |
//! | `{{json X}}` `{{join X "sep"}}` `{{split X "sep"}}` `{{lower X}}` `{{upper X}}` `{{title X}}` `{{pad X 1 2}}` `{{truncate X 3}}` | Docker's functions |
//! | `{{print X ...}}` `{{printf "%s" X}}` `{{println X ...}}` `{{len X}}` `{{index X "key"}}` `{{slice X 1 2}}` | Go's functions |
//! | `{{eq X Y}}` `{{ne X Y}}` `{{lt X Y}}` `{{le X Y}}` `{{gt X Y}}` `{{ge X Y}}` `{{and X Y}}` `{{or X Y}}` `{{not X}}` `{{html X}}` `{{js X}}` `{{urlquery X}}` | |
//! | `{{if X}}..{{else if Y}}..{{else}}..{{end}}`, `{{with X}}..{{else with Y}}..{{else}}..{{end}}` | conditions |
//! | `{{range X}}..{{break}}..{{continue}}..{{else}}..{{end}}`, `{{range $v := X}}`, `{{range $k, $v := X}}` | loops over lists, maps and numbers |
//! | `{{$v := X}}`, `{{$v = X}}` | variables |
//! | `{{define "n"}}..{{end}}`, `{{template "n" X}}`, `{{block "n" X}}..{{end}}` | named templates |
//! | `"text"`, `` `text` ``, `'c'`, `3`, `0x1f`, `1.5`, `true`, `nil`, `(f X)`, `X \| f` | literals, grouping, pipes |
//! | `{{/* text */}}`, `{{- ` and ` -}}` | comments; removal of the adjacent white space |
//!
//! Anything else is a [`TemplateError`] with its position. An unknown field of a struct is an error; a missing key of a
//! map prints `<no value>`. Fields can be named as in JSON or as in Docker's Go structs.
//!
//! A [topology file](render_topology) has containerlab's functions instead of Docker's.
//!
//! Templates come from users, so they are limited: [`BYTES_MAX`] of source, [`DEPTH_MAX`] nested blocks or parentheses,
//! [`CALLS_MAX`] nested calls of named templates, [`STEPS_MAX`] evaluation steps, [`WORK_BYTES_MAX`] processed by
//! functions and lookups, [`OUTPUT_BYTES_MAX`] of output and in any one string. A result that would exceed a limit is refused
//! before it is allocated. Parsing and evaluation never panic.
//!
//! Modules, each of which imports only those before it: `value`, `problem`, `budget`, `text`, `printf`, `containerlab`,
//! `functions`, `tree`, `lex`, `expression`, `parse`, `eval`.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

mod budget;
mod build;
mod containerlab;
mod eval;
mod expression;
mod functions;
mod lex;
mod parse;
mod printf;
mod problem;
mod text;
mod tree;
mod value;

use std::str::FromStr;

use functions::Dialect;

pub use problem::{
    BYTES_MAX, CALLS_MAX, DEPTH_MAX, OUTPUT_BYTES_MAX, Problem, STEPS_MAX, TemplateError, WORK_BYTES_MAX,
};
pub use value::{Key, Lookup, Value};

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    source: String,
    tree: tree::Tree,
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(source: &str) -> Result<Template, TemplateError> {
        Template::parse(source, false)
    }
}

impl Template {
    /// Parses the `--format` template of a list command. Outside `{{...}}`, `\n` and `\t` stand for a newline and a tab.
    ///
    /// # Errors
    /// When the template is invalid.
    pub fn of_list(source: &str) -> Result<Template, TemplateError> {
        Template::parse(source, true)
    }

    fn parse(source: &str, escapes: bool) -> Result<Template, TemplateError> {
        let tree =
            parse::parse(source, Dialect::Docker, escapes).map_err(|located| located.in_source(source))?;
        Ok(Template { source: source.into(), tree })
    }

    /// Renders the template for a value.
    ///
    /// # Errors
    /// When the value lacks a field, a function does not accept its arguments, or a bound is exceeded.
    pub fn render(&self, value: &Value) -> Result<String, TemplateError> {
        eval::render(&self.tree, value, eval::Mode::Values, OUTPUT_BYTES_MAX)
            .map_err(|e| e.in_source(&self.source))
    }

    /// Renders the template for each of several values. The limit on the output applies to all of them together.
    ///
    /// # Errors
    /// As [`Template::render`].
    pub fn render_each(&self, values: &[Value]) -> Result<Vec<String>, TemplateError> {
        let mut room = OUTPUT_BYTES_MAX;
        let render = |value| {
            let text = eval::render(&self.tree, value, eval::Mode::Values, room);
            text.inspect(|text| room -= text.len()).map_err(|e| e.in_source(&self.source))
        };
        values.iter().map(render).collect()
    }

    /// Renders the row of column headings for this template. `headings` maps each field to its heading; functions that
    /// only change the case or length of a text return the heading unchanged.
    ///
    /// # Errors
    /// When a field has no heading, or as [`Template::render`].
    pub fn render_headings(&self, headings: &Value) -> Result<String, TemplateError> {
        eval::render(&self.tree, headings, eval::Mode::Headings, OUTPUT_BYTES_MAX)
            .map_err(|e| e.in_source(&self.source))
    }
}

/// Renders a topology file with containerlab's functions. `variables` is a map, or null if there are none.
///
/// # Errors
/// When the template is invalid, loops over a variable that does not exist, or fails as [`Template::render`] does.
pub fn render_topology(source: &str, variables: &Value) -> Result<String, TemplateError> {
    let tree = parse::parse(source, Dialect::Containerlab, false);
    let text = tree.and_then(|tree| eval::render(&tree, variables, eval::Mode::Topology, OUTPUT_BYTES_MAX));
    text.map_err(|located| located.in_source(source))
}

#[cfg(test)]
mod tests;
