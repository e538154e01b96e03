//! Flags of Docker's command line, as listed by Docker's help and as documented in `docs/docker-cli.md`.

use std::collections::BTreeMap;

/// A row of the table in the documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlagRow {
    pub short: Option<String>,
    /// `same`, `different` or `refused`.
    pub here: String,
    /// Explains the difference, or why the flag is refused.
    pub text: String,
}

/// Parses the page into its table rows, indexed by command (such as `network create`) and long flag (such as `--name`).
///
/// # Panics
/// If the page does not have the expected format.
pub fn documented(page: &str) -> BTreeMap<String, BTreeMap<String, FlagRow>> {
    let mut commands: BTreeMap<String, BTreeMap<String, FlagRow>> = BTreeMap::new();
    let mut command = String::new();
    for line in page.lines() {
        if let Some(title) = line.strip_prefix("## docker ") {
            command = title.into();
        }
        let Some(cells) = line.strip_prefix("| `-").and_then(|cells| cells.strip_suffix('|')) else {
            continue;
        };
        let cells: Vec<&str> = cells.split(" | ").collect();
        let [flags, here, text] = cells[..] else { panic!("{line:?} has not three cells") };
        assert!(matches!(here, "same" | "different" | "refused"), "{line:?}");
        assert!(here == "same" || !text.trim().is_empty(), "{line:?} does not say how, or why not");
        // A row may list several flags. A short flag comes before its long form.
        let mut short = None;
        for flag in format!("-{}", flags.replace('`', "")).split(", ") {
            if !flag.starts_with("--") {
                short = Some(flag.to_owned());
                continue;
            }
            let row = FlagRow { short: short.take(), here: here.into(), text: text.trim().into() };
            let twice = commands.entry(command.clone()).or_default().insert(flag.into(), row);
            assert!(twice.is_none(), "{command} {flag} has two rows");
        }
        assert!(short.is_none(), "{line:?} ends with a short flag");
    }
    commands
}

/// Long and short flags listed by Docker's `--help`.
pub fn helped(help: &str) -> Vec<(String, Option<String>)> {
    let flag = |line: &str| {
        let words: Vec<&str> = line.trim_start().split([' ', '=']).collect();
        match words[..] {
            [short, long, ..]
                if short.len() == 3 && short.ends_with(',') && long.len() > 2 && long.starts_with("--") =>
            {
                Some((long.to_owned(), Some(short.trim_end_matches(',').to_owned())))
            }
            [long, ..] if long.len() > 2 && long.starts_with("--") => Some((long.to_owned(), None)),
            _ => None,
        }
    };
    help.lines().filter_map(flag).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_and_page_are_read() {
        let help = "Options:\n  -f, --filter filter   Provide --nothing\n      --no-trunc        Do not\n   -- no flag\n";
        let filter = ("--filter".to_owned(), Some("-f".to_owned()));
        assert_eq!(helped(help), [filter, ("--no-trunc".to_owned(), None)]);
        let page = "## docker network ls\n\n| flag | here | how |\n| --- | --- | --- |\n| `-f`, `--filter` | same |  |\n\
                    | `-a`, `--all`, `--size` | refused | there is none |\n";
        let rows = &documented(page)["network ls"];
        assert_eq!(
            rows["--filter"],
            FlagRow { short: Some("-f".into()), here: "same".into(), text: String::new() }
        );
        assert_eq!(rows["--size"].text, "there is none");
        assert_eq!((rows["--all"].short.as_deref(), rows["--size"].short.as_deref()), (Some("-a"), None));
    }
}
