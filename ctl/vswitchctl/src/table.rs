//! Lays out tables like Docker, which uses Go's text/tabwriter with a minimum width of 10 and a padding of 3. Every cell except
//! the last in a row is padded to the width of its column.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;

const WIDTH_MIN: usize = 10;
const PADDING: usize = 3;

/// Lays out rows of cells; the first row has the headings. Every row ends with a newline. Control characters are
/// [escaped].
pub fn layout(rows: &[Vec<String>]) -> String {
    aligned(rows, WIDTH_MIN)
}

/// Lays out rows like [`layout`], but with a different minimum column width.
pub fn aligned(rows: &[Vec<String>], width_min: usize) -> String {
    let rows = rows.iter().map(|row| row.iter().map(|cell| escaped(cell)).collect());
    let rows: Vec<Vec<String>> = rows.collect();
    pad(&rows, &widths(&rows, width_min))
}

/// Lays out rows like [`layout`], but keeps control characters. Used for cells that the user's own template produced.
/// Returns `None` if the padded cells would have more than `characters_max` characters.
pub fn layout_verbatim(rows: &[Vec<String>], characters_max: usize) -> Option<String> {
    let widths = widths(rows, WIDTH_MIN);
    let padded = rows.iter().flat_map(|row| &widths[..row.len().saturating_sub(1)]);
    (padded.sum::<usize>() <= characters_max).then(|| pad(rows, &widths))
}

/// Replaces control characters by escapes such as `\n` and `\u{1b}`, so that a value cannot control the terminal or forge a line.
pub fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

fn widths(rows: &[Vec<String>], width_min: usize) -> Vec<usize> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    (0..columns)
        .map(|column| {
            // The last cell of a row does not widen its column.
            let padded = rows.iter().filter(|row| column + 1 < row.len());
            let widest = padded.map(|row| row[column].chars().count()).max().unwrap_or(0);
            (widest + PADDING).max(width_min)
        })
        .collect()
}

fn pad(rows: &[Vec<String>], widths: &[usize]) -> String {
    let mut out = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            out.push_str(cell);
            if column + 1 < row.len() {
                let gap = widths[column] - cell.chars().count();
                out.extend(std::iter::repeat_n(' ', gap));
            }
        }
        out.push('\n');
    }
    out
}

/// Truncates text to `width` characters, ending it with an ellipsis if it was too long.
pub fn ellipsis(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.into();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Returns the first 12 digits of an ID.
pub fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

/// Formats labels as Docker's listings do: `a=1,b=2`.
pub fn labels_text(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<String>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rows: &[&[&str]]) -> Vec<Vec<String>> {
        rows.iter().map(|row| row.iter().map(|cell| (*cell).into()).collect()).collect()
    }

    #[test]
    fn the_layout_is_dockers_to_the_byte() {
        let table = layout(&rows(&[
            &["NETWORK ID", "NAME", "DRIVER", "SCOPE"],
            &["7fca4eb8c647", "bridge", "bridge", "local"],
            &["9f904ee27bf5", "none", "null", "local"],
        ]));
        assert_eq!(
            table,
            "NETWORK ID     NAME      DRIVER    SCOPE\n\
             7fca4eb8c647   bridge    bridge    local\n\
             9f904ee27bf5   none      null      local\n"
        );
    }

    #[test]
    fn columns_widen_and_count_characters() {
        let table = layout(&rows(&[&["A", "B"], &["a-long-name", "ééé"], &["…", ""]]));
        assert_eq!(table, "A             B\na-long-name   ééé\n…             \n");
        assert_eq!(
            aligned(&rows(&[&["UID", "PID"], &["a-very-long-user-name", "3"]]), 20).lines().next(),
            Some("UID                     PID")
        );
        assert_eq!(layout(&[]), "");
        assert_eq!(layout(&rows(&[&["ONLY"], &["a-very-long-cell"]])), "ONLY\na-very-long-cell\n");
    }

    #[test]
    fn commands_are_cut_at_twenty() {
        assert_eq!(ellipsis("12345678901234567890", 20), "12345678901234567890");
        assert_eq!(ellipsis("/docker-entrypoint.sh nginx", 20), "/docker-entrypoint.…");
        assert_eq!(ellipsis("abc", 0), "…");
        assert_eq!(short_id(&"ab".repeat(32)), "abababababab");
        assert_eq!(short_id("ab"), "ab");
    }
}
