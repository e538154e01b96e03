//! Passes the git commit to the programs as `VSWITCH_BUILD_COMMIT`. No library depends on it, so a commit only rebuilds this package.
//!
//! The environment variable of the same name takes precedence, for builds from a source archive. Without either, the commit is
//! `unknown`.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "VSWITCH_BUILD_COMMIT";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let given = std::env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(commit_from_git).unwrap_or_else(|| "unknown".into());
    println!("cargo::rustc-env={VARIABLE}={commit}");
}

fn commit_from_git() -> Option<String> {
    // The sources may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD", "reftable"].into_iter().chain(branch.as_deref()) {
        // git resolves the path, which differs in a worktree. A missing file would make cargo run this script in every build.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

/// Runs git and returns its output, or `None` if git is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().into())
}
