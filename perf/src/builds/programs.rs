//! Finds the programs of a build, and copies them for a round.
//!
//! Two files with the same contents can run at speeds that differ by a few percent, for as long as the files exist. With new copies
//! in each round, that difference is noise, which the confidence interval includes.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use tempfile::TempDir;

use crate::peers::Setting;
use crate::run;

/// Path of an installed shim, relative to the directory of vswitchd.
const INSTALLED_SHIM: &str = "../libexec/vswitch/vswitch-shim";

/// The programs of one build.
pub struct Programs {
    setting: Setting,
    files: Vec<(&'static str, PathBuf)>,
}

/// Copies of a build's programs, which are removed on drop.
pub struct Copies {
    pub setting: Setting,
    _dir: TempDir,
}

impl Programs {
    /// Finds the programs in `dir`, or by default next to vswitch-perf.
    pub fn find(dir: Option<&Path>) -> anyhow::Result<Programs> {
        let setting = run::setting(dir)?;

        let mut files = Vec::new();
        for name in ["vswitchd", "vswitchctl", "vswitch-shim"] {
            let mut file = setting.bin_dir.join(name);
            if name == "vswitch-shim" && !file.is_file() {
                file = setting.bin_dir.join(INSTALLED_SHIM);
            }
            ensure!(file.is_file(), "{name} is not in {}", setting.bin_dir.display());
            files.push((name, file));
        }
        Ok(Programs { setting, files })
    }

    pub fn dir(&self) -> &Path {
        &self.setting.bin_dir
    }

    pub fn copy(&self) -> anyhow::Result<Copies> {
        let dir = tempfile::Builder::new().prefix("vswitch-perf-").tempdir()?;
        self.copy_into(dir.path())?;

        let setting = Setting { bin_dir: dir.path().to_owned(), ..self.setting.clone() };
        Ok(Copies { setting, _dir: dir })
    }

    pub fn copy_into(&self, dir: &Path) -> anyhow::Result<()> {
        for (name, file) in &self.files {
            fs::copy(file, dir.join(name))
                .with_context(|| format!("cannot copy {} to {}", file.display(), dir.display()))?;
        }
        Ok(())
    }
}
