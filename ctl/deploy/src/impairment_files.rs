//! Reads and checks the schedules and traces of impairments, and uploads them to vswitchd.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use vswitch_cli::client::{Call, Client};
use vswitch_cli::failure::Failure;
use vswitch_cli::private_file;
use vswitch_lab::{End, Lab};
use vswitch_proto::command::{FileError, IMPAIRMENT_FILE_BYTES_MAX, Impairment, Schedule, Trace};
use vswitch_proto::id::FileDigest;

/// The files that were read. Many links may use the same file, so each is read only once.
#[derive(Debug, Default)]
pub struct ImpairmentFiles {
    digests: BTreeMap<PathBuf, FileDigest>,
    pub contents: BTreeMap<FileDigest, Vec<u8>>,
    checked_traces: Vec<FileDigest>,
    checked_schedules: Vec<Impairment>,
}

impl ImpairmentFiles {
    /// Reads the files that a lab's `netem` keys name. `directory` contains the topology file.
    pub fn of_lab(lab: &mut Lab, directory: &str) -> Result<ImpairmentFiles, Failure> {
        let mut files = ImpairmentFiles::default();
        let path = |name: String| Path::new(directory).join(name);
        let ends = lab.networks.values_mut().flat_map(|network| network.ends.values_mut());
        for (netem, names) in ends.flat_map(End::impairments_mut) {
            files.add(netem, names.schedule.map(path), names.trace.map(path))?;
        }
        Ok(files)
    }

    /// Reads an impairment's files, and gives it their digests.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or if it or the impairment is invalid.
    pub fn add(
        &mut self,
        impairment: &mut Impairment,
        schedule: Option<PathBuf>,
        trace: Option<PathBuf>,
    ) -> Result<(), Failure> {
        let invalid =
            |path: &Path, mistake: FileError| Failure::usage(format_args!("{}: {mistake}", path.display()));

        if let Some(path) = trace {
            let digest = *impairment.trace.insert(self.read(&path)?);
            if !self.checked_traces.contains(&digest) {
                Trace::parse(&self.contents[&digest]).map_err(|mistake| invalid(&path, mistake))?;
                self.checked_traces.push(digest);
            }
        }

        if let Some(path) = schedule {
            let digest = *impairment.schedule.insert(self.read(&path)?);
            let initial = Impairment { seed: 0, ..*impairment };
            if !self.checked_schedules.contains(&initial) {
                initial.check().map_err(Failure::usage)?;
                Schedule::parse(&self.contents[&digest], &initial)
                    .map_err(|mistake| invalid(&path, mistake))?;
                self.checked_schedules.push(initial);
            }
        }
        Ok(())
    }

    fn read(&mut self, path: &Path) -> Result<FileDigest, Failure> {
        if !self.digests.contains_key(path) {
            let bytes = private_file::read(path, IMPAIRMENT_FILE_BYTES_MAX)?;
            self.digests.insert(path.into(), digest_of(&bytes));
            self.contents.insert(self.digests[path], bytes);
        }
        Ok(self.digests[path])
    }
}

fn digest_of(bytes: &[u8]) -> FileDigest {
    FileDigest(Sha256::digest(bytes).into())
}

/// Uploads a schedule or a trace, so that impairments can refer to it by its digest.
pub async fn upload_impairment_file(client: &Client, bytes: Vec<u8>) -> Result<(), Failure> {
    client.perform(Call::put(&["impairments", "files", &digest_of(&bytes).to_string()]).bytes(bytes)).await
}
