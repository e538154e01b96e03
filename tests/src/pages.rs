//! Parses the pages of the manual to find their commands and the expected output.
//!
//! | Markdown | Meaning |
//! | --- | --- |
//! | a code block whose lines begin with `$ ` or `host1$ ` | a shell session: commands, each followed by its output |
//! | any other fenced block, after a paragraph that names a path | a file to write |
//! | any other fenced block | an example |
//! | an indented block with box-drawing characters | a diagram |
//! | any other block | an error, so that no command is skipped unnoticed |
//!
//! [`printed`] compares the output of commands with the page. [`machine`] provides the machines on which they run.

use std::ops::Range;
use std::path::Path;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

pub mod machine;
pub mod printed;

/// Part of the warning about a container that could serve the host's files to other machines. No example may cause it.
pub const EXPOSURE_WARNING: &str = "runs as root on the host's files";

/// Code block languages that readers would interpret as commands.
const SHELLS: [&str; 4] = ["sh", "bash", "shell", "zsh"];

/// Extensions that identify a file name when the page gives no directory.
const ENDINGS: [&str; 6] = [".yaml", ".yml", ".toml", ".json", ".conf", ".conflist"];

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace")
}

/// A fragment of a page, with its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    pub line: usize,
    pub text: String,
}

/// A command to type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Typed {
    pub line: usize,
    /// Name of the host in the prompt; empty for the page's only machine.
    pub host: String,
    pub command: String,
    /// Expected output as shown on the page, or `None` if the session shows only commands.
    pub prints: Option<String>,
}

/// A step that the reader of a page performs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Type(Typed),
    Write { line: usize, path: String, content: String },
}

/// The content of a page.
#[derive(Debug, Default)]
pub struct Page {
    pub steps: Vec<Step>,
    /// Inline code in sentences and tables.
    pub code: Vec<Piece>,
    pub links: Vec<Piece>,
    /// Link anchors of the page's headings.
    pub anchors: Vec<String>,
    pub mistakes: Vec<Piece>,
}

impl Page {
    pub fn read(text: &str) -> Page {
        let mut reading = Reading { text, page: Page::default(), path: None, open: String::new() };
        let events = Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter();
        for (event, range) in events {
            reading.next(event, range);
        }
        reading.page
    }

    pub fn commands(&self) -> impl Iterator<Item = &Typed> {
        self.steps.iter().filter_map(|step| match step {
            Step::Type(typed) => Some(typed),
            Step::Write { .. } => None,
        })
    }
}

struct Reading<'a> {
    text: &'a str,
    page: Page,
    /// File path named in the preceding paragraph.
    path: Option<String>,
    /// Text of the heading or code block that is being parsed.
    open: String,
}

impl Reading<'_> {
    fn next(&mut self, event: Event<'_>, range: Range<usize>) {
        let line = self.line(range.start);
        match event {
            Event::Start(Tag::Heading { .. } | Tag::CodeBlock(_)) => self.open.clear(),
            Event::Start(Tag::Paragraph) => self.path = None,
            Event::Start(Tag::Link { dest_url, .. }) => {
                self.page.links.push(Piece { line, text: dest_url.into_string() });
            }
            Event::Text(text) => self.open.push_str(&text),
            Event::Code(code) => {
                self.open.push_str(&code);
                if is_path(&code) {
                    self.path = Some(code.to_string());
                }
                self.page.code.push(Piece { line, text: code.into_string() });
            }
            Event::End(TagEnd::Heading(_)) => {
                let anchor = anchor(&self.open, &self.page.anchors);
                self.page.anchors.push(anchor);
                self.path = None;
            }
            Event::End(TagEnd::CodeBlock) => {
                let (text, path) = (std::mem::take(&mut self.open), self.path.take());
                self.block(range, &text, path);
            }
            _ => {}
        }
    }

    fn line(&self, at: usize) -> usize {
        self.text[..at].matches('\n').count() + 1
    }

    /// Classifies a code block by what a reader would do with it.
    fn block(&mut self, range: Range<usize>, text: &str, path: Option<String>) {
        let fence = self.text[range.clone()].lines().next().filter(|line| line.starts_with("```"));
        let kind = fence.map(|fence| fence.trim_start_matches('`').trim()).unwrap_or_default();
        let line = self.line(range.start) + usize::from(fence.is_some());
        let has_prompt = text.lines().next().is_some_and(|first| prompt(first).is_some());
        let wrong = match (kind, path) {
            ("" | "console", _) if has_prompt => return self.session(line, text),
            (_, None) if text.lines().any(|line| prompt(line).is_some()) => {
                "commands belong into a session of their own"
            }
            ("console", _) => "a session begins with a prompt: `$ ` or `host1$ `",
            ("", _) if text.contains(|c| ('\u{2500}'..='\u{257f}').contains(&c)) => return,
            ("", _) => "write `$ ` before commands, and fence anything else with its kind, such as `text`",
            (_, Some(path)) => {
                return self.page.steps.push(Step::Write { line, path, content: text.into() });
            }
            (kind, None) if SHELLS.contains(&kind) => "write commands as a session, with `$ ` before each",
            _ => return,
        };
        self.page.mistakes.push(Piece { line, text: wrong.into() });
    }

    fn session(&mut self, first: usize, text: &str) {
        let mut typed: Vec<Typed> = Vec::new();
        let mut is_shown = false;
        for (line, text) in (first..).zip(text.lines()) {
            if let Some(last) = typed.last_mut()
                && is_open(&last.command)
            {
                last.command.push('\n');
                last.command.push_str(text);
            } else if let Some((host, command)) = prompt(text) {
                let (host, command) = (host.into(), command.into());
                typed.push(Typed { line, host, command, prints: Some(String::new()) });
            } else if let Some(last) = typed.last_mut() {
                is_shown |= !text.trim().is_empty();
                let prints = last.prints.get_or_insert_default();
                prints.push_str(text);
                prints.push('\n');
            }
        }
        if !is_shown {
            typed.iter_mut().for_each(|typed| typed.prints = None);
        }
        self.page.steps.extend(typed.into_iter().map(Step::Type));
    }
}

fn is_path(code: &str) -> bool {
    let is_name = !code.contains(char::is_whitespace);
    is_name
        && (code.starts_with('/') || code.starts_with("~/") || ENDINGS.iter().any(|end| code.ends_with(end)))
}

/// Splits a line into the host name in its prompt and the command.
fn prompt(line: &str) -> Option<(&str, &str)> {
    let (host, command) = line.split_once('$')?;
    let is_host = ["", "client", "home", "server", "user"].contains(&host)
        || host
            .strip_prefix("host")
            .is_some_and(|number| number.parse::<u8>().is_ok_and(|number| number > 0));
    is_host.then_some((host, command.strip_prefix(' ')?))
}

/// Whether a command continues on the next line, because of a trailing backslash, an open quote or an unfinished here document.
fn is_open(command: &str) -> bool {
    if let Some(end) = end_of_document(command) {
        return command.lines().skip(1).all(|line| line != end);
    }
    let (mut quote, mut before) = (None, ' ');
    let mut characters = command.chars();
    while let Some(c) = characters.next() {
        match (quote, c) {
            (None | Some('"'), '\\')
                if characters.next().is_none_or(|c| c == '\n' && characters.as_str().is_empty()) =>
            {
                return true;
            }
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), _) if open == c => quote = None,
            (None, '#') if before.is_whitespace() => {
                characters.by_ref().find(|c| *c == '\n');
            }
            _ => {}
        }
        before = c;
    }
    quote.is_some()
}

/// Returns the delimiter of a command's here document.
fn end_of_document(command: &str) -> Option<&str> {
    let after = command.lines().next()?.replace("<<<", "   ").find("<<")? + 2;
    let word = command[after..].trim_start_matches(['-', ' ']).split([' ', '>', '|', '\n']).next()?;
    Some(word.trim_matches(['\'', '"']))
}

/// Returns the anchor that GitHub generates for a heading: its words in lowercase, joined by hyphens, plus a number for
/// duplicates.
fn anchor(heading: &str, others: &[String]) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    let plain = kept.collect::<String>().to_lowercase().replace(' ', "-");
    let numbered = (1..).map(|number| format!("{plain}-{number}"));
    let mut all = std::iter::once(plain.clone()).chain(numbered);
    all.find(|anchor| !others.contains(anchor)).expect("there are more numbers than headings")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(line: usize, host: &str, command: &str, prints: Option<&str>) -> Step {
        Step::Type(Typed {
            line,
            host: host.into(),
            command: command.into(),
            prints: prints.map(String::from),
        })
    }

    #[test]
    fn sessions_are_commands_with_their_output() {
        let page = "# A\n\nText:\n\n    $ one 'a\n    b'  # it's\n    x\n\n    y\n    host2$ two\n\n```console\n$ three \\\n  -x\n$ four\n```\n";
        let page = Page::read(page);
        let expected = [
            typed(5, "", "one 'a\nb'  # it's", Some("x\n\ny\n")),
            typed(10, "host2", "two", Some("")),
            typed(13, "", "three \\\n  -x", None),
            typed(15, "", "four", None),
        ];
        assert_eq!((page.steps.as_slice(), page.mistakes.as_slice()), (&expected[..], &[][..]));
    }

    #[test]
    fn here_documents_belong_to_their_command() {
        let page = Page::read("    $ cat >a <<'END'\n    $ x\n    END\n    $ cat <<< x\n    x\n");
        let expected =
            [typed(1, "", "cat >a <<'END'\n$ x\nEND", Some("")), typed(4, "", "cat <<< x", Some("x\n"))];
        assert_eq!(page.steps, expected);
    }

    #[test]
    fn files_follow_their_path() {
        let page = "Set this in `/etc/a.toml`:\n\n```toml\nx = 1\n```\n\n```toml\ny = 1\n```\n";
        let path = "/etc/a.toml".into();
        assert_eq!(Page::read(page).steps, [Step::Write { line: 4, path, content: "x = 1\n".into() }]);
    }

    #[test]
    fn no_block_is_left_out() {
        for block in [
            "    make install\n",
            "    host1# ls\n",
            "```sh\nls\n```\n",
            "```console\nls\n```\n",
            "```\nls\n```\n",
        ] {
            let page = Page::read(block);
            assert_eq!((page.steps.len(), page.mistakes.len()), (0, 1), "{block}");
        }
        for block in ["    a ──> b\n", "```json\n{}\n```\n"] {
            let page = Page::read(block);
            assert_eq!((page.steps.len(), page.mistakes.len()), (0, 0), "{block}");
        }
    }

    #[test]
    fn links_lead_to_headings() {
        let page = Page::read(
            "# One `--x`: a, b\n\n## Two\n\n## Two\n\n| [t](u.md#two-1) |\n| --- |\n| `a \\| b` |\n",
        );
        assert_eq!(page.anchors, ["one---x-a-b", "two", "two-1"]);
        assert_eq!(page.links, [Piece { line: 7, text: "u.md#two-1".into() }]);
        assert_eq!(page.code[1], Piece { line: 9, text: "a | b".into() });
    }
}
