//! Checks what the deb, the rpm and the static archive contain, and how their versions sort.

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use vswitch_needs::Need;
use vswitch_tests::binary;
use vswitch_tests::ctl::{assert_says, only_line};
use vswitch_tests::process::Output;

use super::PACKAGING;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const MANUAL: &str = "/usr/share/doc/vswitch/manual";

/// Script that writes static programs to `programs`, which run this build's programs. They are much quicker to pack.
const MAKE_PROGRAMS: &str = r#"
mkdir programs
for name in vswitchd vswitchctl vswitch-shim vswitch-cni vswitch-netavark; do
    printf '#include <unistd.h>\nint main(int count, char **words) { return execv("%s", words); }\n' "$BUILD/$name" |
        musl-gcc -static -x c -o programs/$name -
done
"#;

/// A temporary directory in which scripts run. They find the packaging scripts in `$PACKAGING`, and this build in `$BUILD`.
struct Directory(TempDir);

impl Directory {
    fn new() -> Directory {
        Directory(tempfile::tempdir().unwrap())
    }

    fn with_programs() -> Directory {
        Need::Installed("musl-gcc").require();
        let directory = Directory::new();
        directory.sh(MAKE_PROGRAMS);
        directory
    }

    fn run(&self, script: &str) -> Output {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.0.path());
        command.env("PACKAGING", PACKAGING).env("BUILD", binary("vswitchd").parent().unwrap());
        command.env_remove("MAINTAINER").env_remove("HOMEPAGE").env_remove("VERSION");
        Output::of(command, b"")
    }

    fn sh(&self, script: &str) -> String {
        self.run(script).succeeded(script)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Checks the files that every kind of package installs below `prefix`, and returns the third-party licenses.
    fn check_installation(&self, prefix: &str, licenses: &str) -> String {
        let documents = format!("{prefix}/share/doc/vswitch");
        assert_says(&self.read(&format!("{documents}/CHANGELOG.md")), &["## 1.0.0-rc.1", "](manual/"]);
        assert_says(&self.read(&format!("{documents}/SECURITY.md")), &["](manual/security.md)"]);
        self.sh(&format!("test -f {documents}/manual/security.md"));
        assert_says(&self.sh(&format!("{prefix}/bin/vswitch-backup --help")), &["usage: vswitch-backup"]);
        self.sh(&format!("ls {prefix}/share/man/man8/vswitch-backup.8*"));

        let text = self.read(&format!("{prefix}/{licenses}/THIRD-PARTY-LICENSES"));
        assert_says(
            &text,
            &["* ring ", "Brian Smith", "* rustls-webpki ", "* raft-proto ", "Apache License"],
        );
        for not_linked in ["* proptest ", "* serde_derive ", "* vswitch"] {
            assert!(!text.contains(not_linked), "{not_linked}");
        }
        text
    }
}

#[test]
fn the_deb_is_complete() {
    let directory = Directory::with_programs();
    directory.sh(
        "HOMEPAGE=https://example.org/v $PACKAGING/package deb programs .; dpkg-deb -x vswitch_*.deb root",
    );

    let licenses = directory.check_installation("root/usr", "share/doc/vswitch");
    assert!(!licenses.contains("The musl C library"));
    assert_eq!(directory.sh("dpkg-deb --field vswitch_*.deb Recommends"), "uidmap\n");
    assert_eq!(
        directory.sh("dpkg-deb --field vswitch_*.deb Version Homepage"),
        format!("Version: {}\nHomepage: https://example.org/v\n", VERSION.replace('-', "~"))
    );
}

#[test]
fn the_rpm_is_complete() {
    Need::Installed("rpmbuild").require();
    let directory = Directory::with_programs();
    directory.sh("HOMEPAGE=https://example.org/%v $PACKAGING/package rpm programs .
                  mkdir root; cat vswitch-[0-9]*.rpm | rpm2archive - | tar -xz -C root");

    directory.check_installation("root/usr", "share/licenses/vswitch");
    let needs = directory
        .sh("for kind in requires suggests; do rpm --dbpath $PWD/db -qp --$kind vswitch-[0-9]*.rpm; done");
    assert!(needs.contains("(shadow-utils or shadow)") && !needs.contains("uidmap"), "{needs}");
    assert_eq!(
        directory.sh("rpm --dbpath $PWD/db -qp --queryformat '%{VERSION} %{URL}' vswitch-[0-9]*.rpm"),
        format!("{} https://example.org/%v", VERSION.replace('-', "~"))
    );
}

#[test]
fn the_archive_is_complete_and_uninstalls_itself() {
    let directory = Directory::with_programs();
    directory.sh("$PACKAGING/package tarball programs .; tar -xzf vswitch-*-linux-*.tar.gz");
    directory.sh("./vswitch-*/install '' $PWD/root");

    let licenses = directory.check_installation("root/usr/local", "share/doc/vswitch");
    assert_says(&licenses, &["The musl C library", "Rich Felker"]);

    assert_eq!(directory.sh("./vswitch-*/uninstall $PWD/root; find root ! -type d"), "");
}

/// Script that writes the crate `program`, which depends on the vendored crate `bare`.
const CRATE_WITHOUT_LICENSE: &str = r#"
mkdir -p .cargo src vendor/bare/src
touch src/lib.rs vendor/bare/src/lib.rs
printf '[package]\nname = "program"\nedition = "2024"\n[dependencies]\nbare = "1"\n[workspace]\n' >Cargo.toml
printf '[package]\nname = "bare"\nversion = "1.2.3"\nlicense = "MIT OR Apache-2.0"\n' >vendor/bare/Cargo.toml
echo '{"files": {}}' >vendor/bare/.cargo-checksum.json
printf '[source]\ncrates-io.replace-with = "vendor"\nvendor.directory = "vendor"\n' >.cargo/config.toml
${CARGO:-cargo} generate-lockfile --offline
"#;

#[test]
fn a_crate_without_a_license_text_is_refused() {
    let directory = Directory::new();
    directory.sh(CRATE_WITHOUT_LICENSE);
    let licenses = "$PACKAGING/licenses x86_64-unknown-linux-gnu Cargo.toml";

    let refused = directory.run(licenses);
    assert_eq!((refused.code, refused.stdout.as_str()), (1, ""));
    assert_says(only_line(&refused.stderr).unwrap(), &["bare 1.2.3 has no license text"]);

    directory.sh("echo 'The terms' >vendor/bare/LICENSE; echo 'The notice' >vendor/bare/NOTICE");
    assert_says(&directory.sh(licenses), &["* bare 1.2.3 (MIT OR Apache-2.0)", "The terms", "The notice"]);
}

#[test]
fn dpkg_and_rpm_sort_a_candidate_before_its_release() {
    Need::Installed("rpm").require();
    let directory = Directory::new();
    let versions =
        ["0.7.0", "1.0.0-dev", "1.0.0-rc.1", "1.0.0-rc.1.dev", "1.0.0-rc.2", "1.0.0", "1.0.1-dev", "1.0.1"];

    for pair in versions.windows(2) {
        let order = directory.sh(&format!(
            r#". $PACKAGING/description
               older=$(package_version {}) newer=$(package_version {})
               dpkg --compare-versions $older lt $newer
               rpm --eval "%{{lua: print(rpm.vercmp('$older-1', '$newer-1'))}}""#,
            pair[0], pair[1]
        ));
        assert_eq!(order, "-1\n", "{pair:?}");
    }
}

#[test]
fn a_release_needs_a_real_maintainer() {
    let directory = Directory::new();
    // The wrong tag keeps the script from building anything.
    for (maintainer, complaint) in [
        ("", "the maintainer's address is a placeholder; set MAINTAINER"),
        ("ann@example.org", "must have the form 'Name <address>'"),
        ("Ann <ann@example.org>", "the tag is v0, but Cargo.toml has"),
    ] {
        let refused = directory.run(&format!("MAINTAINER='{maintainer}' $PACKAGING/release build v0 out"));
        assert_eq!(refused.code, 1, "{refused:?}");
        assert_says(only_line(&refused.stderr).unwrap(), &[complaint]);
    }
}

#[test]
fn the_help_and_the_man_pages_lead_to_the_manual() {
    let directory = Directory::new();
    for program in ["vswitchd", "vswitchctl"] {
        assert_says(&directory.sh(&format!("$BUILD/{program} --help")), &[MANUAL]);
    }

    directory.sh("$BUILD/vswitchctl man --out .; $BUILD/vswitchd man >vswitchd.8");
    for name in directory.sh("ls").lines() {
        let page = directory.read(name);
        assert_says(&page, &[".SH \"SEE ALSO\"", MANUAL]);
        assert!(!page.contains(".SH EXTRA") && !page.contains("\nExample"), "{name}: {page}");
    }

    let client = directory.read("vswitchctl.1");
    assert_says(&client, &["Exit codes:", ".SH FILES", ".SH EXAMPLES\n.nf\nvswitchctl network create web\n"]);
    assert_says(&directory.read("vswitchctl-exec.1"), &[".SH EXAMPLES\n.nf\nvswitchctl exec "]);
    assert_says(&directory.read("vswitchd.8"), &["Flags take precedence", ".SH FILES", ".SH EXAMPLES"]);
}
