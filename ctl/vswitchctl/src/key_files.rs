//! Reads the files for `--env-file` and `--label-file`. As in Docker, each line is `KEY=VALUE` or `KEY`, without quoting. Empty
//! lines and lines that begin with `#` are skipped.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use vswitch_proto::text::decode;

use crate::failure::Failure;

/// Maximum size of an environment or label file, in bytes. It exceeds the daemon's request size limit, because comment lines are
/// not sent.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads the lines of a file. `flag` is used in error messages.
///
/// # Errors
/// When the file cannot be read, or a line is invalid.
pub fn read(flag: &str, path: &Path) -> Result<Vec<String>, Failure> {
    let failed =
        |error: &dyn std::fmt::Display| Failure::usage(format_args!("--{flag} {}: {error}", path.display()));
    let file = File::open(path).map_err(|error| failed(&error))?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| failed(&error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(failed(&"the file is over 4 MiB"));
    }
    parse(&bytes).map_err(|error| failed(&error))
}

fn parse(bytes: &[u8]) -> Result<Vec<String>, String> {
    let text = decode(bytes).map_err(|error| error.to_string())?;

    let mut found = Vec::new();
    for (at, line) in text.split('\n').enumerate() {
        let number = at + 1;
        // Docker trims only the start of a line.
        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let key = line.split_once('=').map_or(line, |(key, _)| key);
        if key.is_empty() {
            return Err(format!("no variable name on line {number}: '{line}'"));
        }
        if key.contains([' ', '\t']) {
            return Err(format!("line {number}: variable '{key}' contains whitespaces"));
        }

        found.push(line.into());
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_as_they_are() {
        let text = "\u{feff}A=1\n# comment\n\n  B= two words \nC=\nPATH\r\nD=\"quoted\" # kept\n#E=5\nF=a=b";
        assert_eq!(
            parse(text.as_bytes()).unwrap(),
            ["A=1", "B= two words ", "C=", "PATH", "D=\"quoted\" # kept", "F=a=b"]
        );
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(&utf16).unwrap(), parse(text.as_bytes()).unwrap(), "as PowerShell writes it");
        assert_eq!(parse(b"").unwrap(), [""; 0]);
    }

    #[test]
    fn bad_lines_are_named() {
        for (text, message) in [
            (&b"A=1\nB C=2\n"[..], "line 2: variable 'B C' contains whitespaces"),
            (b"=x", "no variable name on line 1: '=x'"),
            (b"A=1\n\xff\xfe", "line 2 is not UTF-8; save the file as UTF-8"),
            (b"A B", "line 1: variable 'A B' contains whitespaces"),
        ] {
            assert_eq!(parse(text).unwrap_err(), message);
        }
    }
}
