//! On-disk log of a container's output. The format is described in [`entry`].

mod entry;
mod reader;
mod tail;
mod writer;

pub(crate) use entry::{Entry, Stream, rfc3339};
pub(crate) use reader::{Gap, Item, Reader};
pub(crate) use writer::Writer;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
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

    proptest! {
        /// The writer is opened again at random, as at a restart.
        #[test]
        fn a_tail_is_the_end_of_the_whole_log(
            chunks in prop::collection::vec(("[a\\n]{1,6}", prop_oneof![9 => Just(1), 1 => 1..9000_usize], any::<bool>()), 0..30),
            file_bytes in prop_oneof![200..1000_u64, 1000..200_000_u64],
            files in 1..5_u32,
            lines in 0..25_usize,
        ) {
            let dir = tempfile::tempdir().unwrap();
            let open = || Writer::open(dir.path(), limits(file_bytes, files)).unwrap();
            let mut writer = open();
            let mut written = Vec::new();
            for (text, repeats, restarts) in chunks {
                let chunk = text.replacen('a', &"a".repeat(repeats * 3), 1);
                writer.append(Stream::Stdout, chunk.as_bytes(), UNIX_EPOCH);
                written.extend(chunk.bytes());
                if restarts {
                    writer = open();
                }
            }

            let (kept, gaps) = read(&mut Reader::open(dir.path()).unwrap());
            let missing = written.strip_suffix(&kept[..]).unwrap();
            let newlines = missing.iter().filter(|byte| **byte == b'\n').count();
            prop_assert!(gaps == [gap(newlines as u64, missing.len() as u64, true)] || gaps.is_empty() && missing.is_empty());

            let all: Vec<&[u8]> = kept.split_inclusive(|byte| *byte == b'\n').collect();
            let wanted = match all.len().checked_sub(lines) {
                Some(skipped) => (all[skipped..].concat(), Vec::new()),
                None => (kept.clone(), gaps),
            };
            prop_assert_eq!(read(&mut Reader::open_tail(dir.path(), lines).unwrap()), wanted);
        }
    }

    fn open_raw(dir: &Path) -> fs::File {
        fs::File::options().append(true).create(true).open(dir.join("log")).unwrap()
    }

    #[test]
    fn neither_a_restart_nor_a_tail_reads_a_terabyte_of_earlier_output() {
        let dir = tempfile::tempdir().unwrap();
        drop(Writer::open(dir.path(), limits(0, 1)).unwrap());
        let mut file = open_raw(dir.path());
        file.set_len(1 << 40).unwrap();
        file.write_all(b"\n").unwrap();

        let mut writer = Writer::open(dir.path(), limits(0, 1)).unwrap();
        writer.append(Stream::Stdout, b"one\ntwo\nthree\n", UNIX_EPOCH);
        assert_eq!(text(&mut Reader::open_tail(dir.path(), 2).unwrap()), "two\nthree\n");
    }

    #[test]
    fn a_tail_skips_damage_and_waits_for_an_entry_that_is_half_written() {
        let entry = |text: &str| {
            Entry { time: rfc3339(UNIX_EPOCH), stream: Stream::Stdout, bytes: text.into() }.encode()
        };
        let dir = tempfile::tempdir().unwrap();
        let last = entry("four\n");
        let (begun, rest) = last.split_at(last.len() - 1);
        // This file has no header.
        let mut file = open_raw(dir.path());
        let parts =
            [&entry("one\n")[..], &entry("two\n"), &vec![0; 500_000], b"\n{}\n", &entry("three\n"), begun];
        file.write_all(&parts.concat()).unwrap();

        let mut readers = [0, 2, 9].map(|lines| Reader::open_tail(dir.path(), lines).unwrap());
        assert_eq!(readers.each_mut().map(text), ["", "two\nthree\n", "one\ntwo\nthree\n"]);
        file.write_all(rest).unwrap();
        assert_eq!(readers.each_mut().map(text), ["four\n"; 3]);
    }

    #[test]
    fn a_log_continues_after_a_rotation_that_was_cut_short() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Writer::open(dir.path(), LogLimits::default()).unwrap();
        open().append(Stream::Stdout, b"one\ntwo\n", UNIX_EPOCH);
        fs::rename(dir.path().join("log"), dir.path().join("log.1")).unwrap();

        open().append(Stream::Stdout, b"three\n", UNIX_EPOCH);
        assert_eq!(text(&mut Reader::open(dir.path()).unwrap()), "one\ntwo\nthree\n");
        assert_eq!(text(&mut Reader::open_tail(dir.path(), 2).unwrap()), "two\nthree\n");

        fs::remove_file(dir.path().join("log.1")).unwrap();
        assert_eq!(read(&mut Reader::open(dir.path()).unwrap()).1, [gap(2, 8, true)]);
    }

    #[test]
    fn a_tail_is_whole_while_the_log_rotates() {
        const LINES: u64 = 3000;
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::open(dir.path(), limits(400, 20)).unwrap();
        let mut write =
            move |number: u64| writer.append(Stream::Stdout, format!("{number:04}\n").as_bytes(), UNIX_EPOCH);
        (0..10).for_each(&mut write);
        let writing = std::thread::spawn(move || (10..LINES).for_each(write));

        while !writing.is_finished() {
            let mut reader = Reader::open_tail(dir.path(), 10).unwrap();
            let mut next = None;
            let mut count = 0;
            while let Some(item) = reader.next_item().unwrap() {
                match item {
                    Item::Entry(entry) => {
                        let number: u64 = String::from_utf8(entry.bytes).unwrap().trim().parse().unwrap();
                        assert_eq!(
                            number,
                            next.unwrap_or(number),
                            "no line is repeated, or lost without a notice"
                        );
                        next = Some(number + 1);
                        count += 1;
                    }
                    Item::Gap(gap) => {
                        next = next.map(|next| next + gap.missing.lines);
                        count += gap.missing.lines;
                    }
                }
            }
            assert!(count >= 10, "{count}");
        }
        writing.join().unwrap();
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
        writer.append(Stream::Stdout, b"first\nsecond\n", UNIX_EPOCH);
        let mut reader = Reader::open(dir.path()).unwrap();
        assert_eq!(text(&mut reader), "first\nsecond\n");
        let mut tail = Reader::open_tail(dir.path(), 1).unwrap();
        assert_eq!(text(&mut tail), "second\n");
        let mut lines = 0;
        while writer.file_number() < 4 {
            writer.append(Stream::Stdout, b"more\n", UNIX_EPOCH);
            lines += 1;
        }
        let after_tail = read(&mut tail);
        let (read, gaps) = read(&mut reader);
        assert_eq!(after_tail, (read.clone(), gaps.clone()));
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
