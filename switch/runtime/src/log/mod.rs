//! On-disk log of a container's output. The format is described in [`entry`].

mod entry;
mod reader;
mod writer;

pub(crate) use entry::{Entry, Stream, rfc3339};
pub(crate) use reader::{Gap, Item, Reader};
pub(crate) use writer::Writer;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::{Duration, UNIX_EPOCH};

    use proptest::prelude::*;
    use vswitch_proto::command::LogLimits;

    use super::entry::Amount;
    use super::*;

    /// Reads to the current end of the log, and returns the text and the gaps.
    fn read(reader: &mut Reader) -> (Vec<u8>, Vec<Gap>) {
        let (mut text, mut gaps) = (Vec::new(), Vec::new());
        while let Some(item) = reader.next_item().unwrap() {
            match item {
                Item::Entry(entry) => text.extend(entry.bytes),
                Item::Gap(gap) => gaps.push(gap),
            }
        }
        (text, gaps)
    }

    fn text(reader: &mut Reader) -> String {
        let (text, gaps) = read(reader);
        assert_eq!(gaps, []);
        String::from_utf8(text).unwrap()
    }

    fn limits(bytes: u64, files: u32) -> LogLimits {
        LogLimits { max_bytes: Some(bytes), max_files: Some(files) }
    }

    fn gap(lines: u64, bytes: u64, at_start: bool) -> Gap {
        Gap { missing: Amount { lines, bytes }, at_start }
    }

    proptest! {
        #[test]
        fn any_bytes_survive(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..20)) {
            let dir = tempfile::tempdir().unwrap();
            let mut writer = Writer::open(dir.path(), LogLimits::default()).unwrap();
            chunks.iter().for_each(|chunk| writer.append(Stream::Stdout, chunk, UNIX_EPOCH));
            let (text, gaps) = read(&mut Reader::open(dir.path()).unwrap());
            prop_assert_eq!(text, chunks.concat());
            prop_assert_eq!(gaps, vec![]);
        }
    }

    #[test]
    fn a_line_of_the_file_is_what_the_docs_say() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), LogLimits::default()).unwrap();
        let time = UNIX_EPOCH + Duration::new(1_767_323_045, 123_456_789);
        writer.append(Stream::Stdout, b"hello\n\xff", time);
        assert_eq!(
            fs::read_to_string(dir.path().join("log")).unwrap(),
            "{\"file\":0,\"lines\":0,\"bytes\":0}\n\
             {\"time\":\"2026-01-02T03:04:05.123456789Z\",\"stream\":\"stdout\",\"log\":\"hello\\n\"}\n\
             {\"time\":\"2026-01-02T03:04:05.123456789Z\",\"stream\":\"stdout\",\"encoding\":\"latin1\",\"log\":\"ÿ\"}\n"
        );
    }

    #[test]
    fn tail_counts_lines_not_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), LogLimits::default()).unwrap();
        for piece in ["one\n", "tw", "o\n", "three\n", "pro", "mpt"] {
            writer.append(Stream::Stdout, piece.as_bytes(), UNIX_EPOCH);
        }
        for (lines, want) in [
            (Some(0), ""),
            (Some(1), "prompt"),
            (Some(2), "three\nprompt"),
            (Some(3), "two\nthree\nprompt"),
            (Some(9), "one\ntwo\nthree\nprompt"),
        ] {
            let read = text(&mut match lines {
                Some(lines) => Reader::open_tail(dir.path(), lines).unwrap(),
                None => Reader::open(dir.path()).unwrap(),
            });
            assert_eq!(read, want, "{lines:?}");
        }
        // Output that is written later is still returned.
        let mut reader = Reader::open_tail(dir.path(), 0).unwrap();
        assert_eq!(text(&mut reader), "");
        writer.append(Stream::Stdout, b"!\nfour\n", UNIX_EPOCH);
        assert_eq!(text(&mut reader), "!\nfour\n");
    }

    #[test]
    fn the_log_is_bounded_and_a_reader_follows_rotations() {
        for files in [1, 2, 5] {
            let dir = tempfile::tempdir().unwrap();
            let mut writer = Writer::open(dir.path(), limits(1000, files)).unwrap();
            let mut reader = Reader::open(dir.path()).unwrap();
            let (mut seen, mut written) = (String::new(), String::new());
            for n in 0..100 {
                let line = format!("line {n}\n");
                writer.append(Stream::Stderr, line.as_bytes(), UNIX_EPOCH);
                written.push_str(&line);
                if n % 5 == 0 {
                    seen.push_str(&text(&mut reader));
                }
                if n == 50 {
                    // Simulate a restart of the container.
                    writer = Writer::open(dir.path(), limits(1000, files)).unwrap();
                }
            }
            seen.push_str(&text(&mut reader));
            assert_eq!(seen, written);
            let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap()).collect();
            assert_eq!(names.len(), files as usize, "{names:?}");
            assert!(names.iter().all(|name| name.metadata().unwrap().len() <= 1000));
            // A new reader gets only the newest entries, plus the size of the missing output.
            let (kept, gaps) = read(&mut Reader::open(dir.path()).unwrap());
            let kept = String::from_utf8(kept).unwrap();
            assert!(written.ends_with(&kept) && !kept.is_empty());
            let missing = written.strip_suffix(&kept).unwrap();
            assert_eq!(gaps, [gap(missing.lines().count() as u64, missing.len() as u64, true)]);
            // All requested lines still exist, so no gap is reported.
            let lines = kept.lines().count();
            assert_eq!(text(&mut Reader::open_tail(dir.path(), lines).unwrap()), kept);
            let (more, gaps) = read(&mut Reader::open_tail(dir.path(), lines + 1).unwrap());
            assert_eq!((more, gaps.len()), (kept.into_bytes(), 1));
        }
    }

    #[test]
    fn files_from_before_a_time_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), limits(1000, 5)).unwrap();
        let time = |second| UNIX_EPOCH + Duration::from_secs(second);
        let line = |second| format!("second {second}\n");
        for second in 0..40 {
            writer.append(Stream::Stdout, line(second).as_bytes(), time(second));
        }
        let read_since =
            |second| read(&mut Reader::open_since(dir.path(), &rfc3339(time(second))).unwrap()).0;
        let all = read_since(0);
        assert!(all.starts_with(line(0).as_bytes()));
        let mut lengths = Vec::new();
        for second in 0..=41 {
            let read = read_since(second);
            assert!(second >= 40 || String::from_utf8_lossy(&read).contains(&line(second)), "{second}");
            lengths.push(read.len());
        }
        assert!(lengths.is_sorted_by(|more, less| more >= less), "{lengths:?}");
        assert!(lengths[41] * 3 < all.len(), "only the newest file is read: {lengths:?}");
        assert_eq!(text(&mut Reader::open_since(Path::new("/no/such/log"), "2026").unwrap()), "");
    }

    #[test]
    fn a_reader_that_is_too_late_knows_what_it_missed() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), limits(200, 2)).unwrap();
        writer.append(Stream::Stdout, b"first\n", UNIX_EPOCH);
        let mut reader = Reader::open(dir.path()).unwrap();
        assert_eq!(text(&mut reader), "first\n");
        let mut lines = 0;
        while writer.file_number() < 4 {
            writer.append(Stream::Stdout, b"more\n", UNIX_EPOCH);
            lines += 1;
        }
        let (read, gaps) = read(&mut reader);
        let missed = lines - read.len() as u64 / 5;
        assert_eq!(gaps, [gap(missed, missed * 5, false)]);
        assert!(read.starts_with(b"more\n"));
    }

    #[test]
    fn without_a_bound_there_is_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), limits(0, 1)).unwrap();
        for _ in 0..1000 {
            writer.append(Stream::Stdout, &[b'x'; 1000], UNIX_EPOCH);
        }
        assert_eq!(read(&mut Reader::open(dir.path()).unwrap()).0.len(), 1_000_000);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
