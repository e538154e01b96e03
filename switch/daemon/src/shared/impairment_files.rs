//! Keeps copies of the schedules and traces of impaired links, in the directory `impairments`. A file is named after its digest,
//! and the state holds only that digest, so large files stay out of the journal.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use sha2::{Digest, Sha256};
use vswitch_consensus::side_file::{self, list};
use vswitch_datapath::link::Emulation;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::{FileError, Impairment, MeasuredRate, Schedule, Time, Trace};
use vswitch_proto::id::FileDigest;
use vswitch_state::State;
use vswitch_sys::lock;

use super::error;
use super::overridden_netem::OverriddenNetem;

/// Time for which an uploaded file is kept although no impairment uses it. `lab up` uploads its files before it pulls images.
const UNUSED_MAX: Duration = Duration::from_secs(3600);

/// Parsed files by a key, for as long as a link uses them.
type Cache<K, V> = Mutex<Vec<(K, Weak<V>)>>;

pub struct ImpairmentFiles {
    directory: PathBuf,
    /// Held while the directory is changed.
    writing: Mutex<()>,
    /// The key is the impairment that gives the schedule its initial settings.
    schedules: Cache<Impairment, Schedule>,
    traces: Cache<FileDigest, Trace>,
    /// The impairments that links had to go without, and why.
    failures: Mutex<Vec<(Impairment, String)>>,
}

impl ImpairmentFiles {
    pub fn new(data_dir: &Path) -> ImpairmentFiles {
        let (writing, schedules, traces, failures) = Default::default();
        ImpairmentFiles {
            directory: data_dir.join(list::IMPAIRMENTS.name),
            writing,
            schedules,
            traces,
            failures,
        }
    }

    /// Stores an uploaded file durably, and removes the copies that are no longer needed. Blocks.
    pub fn store(
        &self,
        digest: FileDigest,
        bytes: &[u8],
        state: &State,
        overridden: &OverriddenNetem,
    ) -> Result<(), Error> {
        if digest != digest_of(bytes) {
            return Err(error(
                ErrorKind::Invalid,
                format!("the SHA-256 digest of the file is {}, not {digest}", digest_of(bytes)),
            ));
        }

        let _writing = lock(&self.writing);
        let write = || {
            fs::create_dir_all(&self.directory)?;
            self.remove_unused(state, overridden)?;
            side_file::write(&self.directory, &digest.to_string(), bytes)?;
            // The directory itself may be new.
            self.directory.parent().map_or(Ok(()), side_file::sync_directory)
        };
        write().map_err(|e| {
            error(ErrorKind::Failed, format!("cannot store the file in {}: {e}", self.directory.display()))
        })
    }

    fn remove_unused(&self, state: &State, overridden: &OverriddenNetem) -> io::Result<()> {
        let links = state.containers().flat_map(|container| &container.attachments);
        let impairments = links.flat_map(|link| [link.impairment, link.inbound_impairment]).flatten();
        let impairments = impairments.chain(state.impairment_rules().map(|rule| rule.impairment));
        let impairments = impairments.chain(overridden.impairments(state));
        let used: BTreeSet<FileDigest> =
            impairments.flat_map(|link| [link.schedule, link.trace]).flatten().collect();

        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            // A crash can leave a file that was still being written.
            let digest = entry.file_name().to_string_lossy().trim_end_matches(".new").parse();
            let is_old = entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > UNUSED_MAX);
            if is_old && digest.is_ok_and(|digest| !used.contains(&digest)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Loads the files of an impairment. Blocks.
    ///
    /// # Errors
    /// Fails if a file is missing, damaged or invalid.
    pub fn load(&self, impairment: &Impairment) -> Result<Emulation, Error> {
        let initial = Impairment { seed: 0, set_at_ms: 0, ..*impairment };
        let schedule = impairment.schedule.map(|digest| {
            cached(&self.schedules, initial, || {
                self.read("schedule", digest, |file| Schedule::parse(file, &initial))
            })
        });
        let trace = impairment
            .trace
            .map(|digest| cached(&self.traces, digest, || self.read("trace", digest, Trace::parse)));

        let age = (UNIX_EPOCH + Duration::from_millis(impairment.set_at_ms)).elapsed().unwrap_or_default();
        let now = Instant::now();
        let start = now.checked_sub(age).unwrap_or(now);
        Ok(Emulation {
            impairment: *impairment,
            schedule: schedule.transpose()?,
            trace: trace.transpose()?,
            start,
        })
    }

    /// Like [`ImpairmentFiles::load`], for a link that has the impairment already. Without its files, the link loses all frames, so
    /// that no experiment runs on a link that is better than it should be.
    pub fn load_for_link(&self, impairment: Impairment) -> Emulation {
        let loaded = self.load(&impairment);
        let mut failures = lock(&self.failures);
        failures.retain(|(failed, _)| *failed != impairment);
        loaded.unwrap_or_else(|Error { message, .. }| {
            tracing::warn!("an impaired link passes no frames: {message}");
            failures.push((impairment, message));
            let dead =
                Impairment { loss_ppm: 1_000_000, set_at_ms: impairment.set_at_ms, ..Impairment::default() };
            Emulation::constant(dead, Instant::now())
        })
    }

    /// Returns why a link could not load this impairment.
    pub fn failure(&self, impairment: &Impairment) -> Option<String> {
        lock(&self.failures)
            .iter()
            .find(|(failed, _)| failed == impairment)
            .map(|(_, message)| message.clone())
    }

    fn read<T>(
        &self,
        kind: &str,
        digest: FileDigest,
        parse: impl Fn(&[u8]) -> Result<T, FileError>,
    ) -> Result<T, Error> {
        let name = format!("the {kind} {}", digest.short());
        let lost = |reason: &str| {
            error(ErrorKind::NotFound, format!("{name} {reason}; set the impairment again with its file"))
        };
        match fs::read(self.directory.join(digest.to_string())) {
            Ok(bytes) if digest_of(&bytes) != digest => Err(lost("is damaged")),
            Ok(bytes) => {
                parse(&bytes).map_err(|mistake| error(ErrorKind::Invalid, format!("{name}: {mistake}")))
            }
            Err(e) => Err(lost(&format!("cannot be read from {}: {e}", self.directory.display()))),
        }
    }
}

/// Returns a warning if a link's limit keeps it from reaching its rate.
pub fn limit_warning(emulation: &Emulation, mtu: u32) -> Option<String> {
    let (Impairment { limit_frames, delay_us, .. }, cap) = emulation.capped_rate(mtu)?;
    Some(format!(
        "a limit of {limit_frames} frames caps the rate at {}, because it also counts the frames in the delay of {}; to size only \
         the bottleneck's queue, use --queue",
        MeasuredRate(cap),
        Time(delay_us)
    ))
}

fn digest_of(bytes: &[u8]) -> FileDigest {
    FileDigest(Sha256::digest(bytes).into())
}

fn cached<K: PartialEq, V>(
    cache: &Cache<K, V>,
    key: K,
    load: impl FnOnce() -> Result<V, Error>,
) -> Result<Arc<V>, Error> {
    let known = lock(cache).iter().filter(|(known, _)| *known == key).find_map(|(_, value)| value.upgrade());
    if let Some(value) = known {
        return Ok(value);
    }
    // A large file must not hold up other links, so it is loaded without the lock.
    let value = Arc::new(load()?);
    let mut cache = lock(cache);
    cache.retain(|(_, value)| value.strong_count() > 0);
    cache.push((key, Arc::downgrade(&value)));
    Ok(value)
}
