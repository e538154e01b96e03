//! The key sequence that detaches from a container's terminal. It is ctrl-p ctrl-q unless `--detach-keys` overrides it.
#![deny(clippy::disallowed_methods)]

use std::str::FromStr;

/// Maximum number of keys in a detach sequence.
const KEYS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachKeys(Vec<u8>);

impl Default for DetachKeys {
    fn default() -> DetachKeys {
        DetachKeys(vec![0x10, 0x11])
    }
}

impl FromStr for DetachKeys {
    type Err = String;

    /// Parses a comma-separated list of keys. An empty string selects the default sequence.
    fn from_str(text: &str) -> Result<DetachKeys, String> {
        if text.is_empty() {
            return Ok(DetachKeys::default());
        }
        let keys = text.split(',').map(key).collect::<Result<Vec<u8>, String>>()?;
        if keys.len() > KEYS_MAX { Err(format!("more than {KEYS_MAX} keys")) } else { Ok(DetachKeys(keys)) }
    }
}

fn key(text: &str) -> Result<u8, String> {
    if let &[byte @ 0..=127] = text.as_bytes() {
        return Ok(byte);
    }
    if text.eq_ignore_ascii_case("del") {
        return Ok(127);
    }
    let lower = text.to_ascii_lowercase();
    match lower.strip_prefix("ctrl-").map(str::as_bytes) {
        Some(&[letter @ b'a'..=b'z']) => Ok(letter - b'a' + 1),
        Some(&[sign @ (b'@' | b'['..=b'_')]) => Ok(sign & 0x1f),
        _ => Err(format!(
            "unknown key '{text}'; a key is a character, DEL, or ctrl- with a letter or one of @ [ \\ ] ^ _"
        )),
    }
}

/// Detects the detach sequence in keyboard input. Bytes that could start the sequence are held back until the next byte arrives.
#[derive(Debug)]
pub struct Watcher {
    keys: Vec<u8>,
    /// Length of the prefix of `keys` that the input has matched so far.
    held: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Typed {
    /// The input to forward to the process.
    pub passed: Vec<u8>,
    /// Whether the detach sequence was typed. Any input after it is discarded.
    pub detached: bool,
}

impl Watcher {
    pub fn new(keys: &DetachKeys) -> Watcher {
        Watcher { keys: keys.0.clone(), held: 0 }
    }

    pub fn push(&mut self, typed: &[u8]) -> Typed {
        let mut passed = Vec::with_capacity(typed.len());
        for &byte in typed {
            let mut candidate = self.keys[..self.held].to_vec();
            candidate.push(byte);
            while !self.keys.starts_with(&candidate) {
                passed.push(candidate.remove(0));
            }
            self.held = candidate.len();
            if self.held == self.keys.len() {
                self.held = 0;
                return Typed { passed, detached: true };
            }
        }
        Typed { passed, detached: false }
    }

    /// Returns the bytes that are still held back when the input ends.
    pub fn finish(&mut self) -> Vec<u8> {
        let held = self.keys[..self.held].to_vec();
        self.held = 0;
        held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_written_as_for_docker() {
        for (text, bytes) in [
            ("", &[0x10, 0x11][..]),
            ("ctrl-p,ctrl-q", &[0x10, 0x11]),
            ("a", b"a"),
            ("ctrl-a,d", &[1, b'd']),
            ("CTRL-Z", &[26]),
            ("ctrl-@,ctrl-[,ctrl-\\,ctrl-],ctrl-^,ctrl-_", &[0, 27, 28, 29, 30, 31]),
            ("DEL,Q", &[127, b'Q']),
        ] {
            assert_eq!(text.parse(), Ok(DetachKeys(bytes.into())), "{text}");
        }
        for bad in ["ctrl-", "ctrl-1", "ctrl-pp", "ab", ",", "a,", "é", "ctrl-é", "alt-x"] {
            assert!(bad.parse::<DetachKeys>().unwrap_err().starts_with("unknown key"), "{bad}");
        }
        assert_eq!(vec!["a"; KEYS_MAX + 1].join(",").parse::<DetachKeys>(), Err("more than 16 keys".into()));
    }

    /// Feeds the input to a watcher in two pieces, trying every possible split.
    fn watch(keys: &str, typed: &[u8]) -> (Vec<u8>, bool) {
        let run = |cut: usize| {
            let mut watcher = Watcher::new(&keys.parse().unwrap());
            let mut passed = Vec::new();
            for part in [&typed[..cut], &typed[cut..]] {
                let step = watcher.push(part);
                passed.extend(step.passed);
                if step.detached {
                    return (passed, true);
                }
            }
            passed.extend(watcher.finish());
            (passed, false)
        };
        let whole = run(0);
        (1..=typed.len()).for_each(|cut| assert_eq!(run(cut), whole, "cut at {cut}"));
        whole
    }

    #[test]
    fn the_sequence_detaches_and_its_parts_pass() {
        for (keys, typed, passed, detached) in [
            ("", &b"ls\n"[..], &b"ls\n"[..], false),
            ("", b"ls\x10\x11rest", b"ls", true),
            ("", b"\x10x\x11", b"\x10x\x11", false),
            ("", b"\x10\x10\x11", b"\x10", true),
            ("", b"\x10", b"\x10", false),
            ("a,a,b", b"aaab", b"a", true),
            ("a,b,a,c", b"ababac", b"ab", true),
            ("x", b"yx", b"y", true),
            ("", b"", b"", false),
        ] {
            assert_eq!(watch(keys, typed), (passed.to_vec(), detached), "{keys} {typed:?}");
        }
    }

    #[test]
    fn held_bytes_wait_for_the_next_one() {
        let mut watcher = Watcher::new(&DetachKeys::default());
        assert_eq!(watcher.push(b"a\x10"), Typed { passed: b"a".to_vec(), detached: false });
        assert_eq!(watcher.push(b"b"), Typed { passed: b"\x10b".to_vec(), detached: false });
    }
}
