//! An image cannot give its guest the user's other files.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;

use vswitch_tests::ctl::assert_says;

use super::disks::{RUN, boot, lab_with_counter, write_counter, write_topology};
use super::files;
use crate::lab_vms::overlay;

/// Returns a VMDK descriptor whose only extent is a file.
fn vmdk(extent: &str) -> Vec<u8> {
    format!(
        "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"{extent}\" 0\n"
    )
    .into()
}

#[test]
fn an_image_may_name_only_visible_files_in_its_folder() {
    let Some(lab) = lab_with_counter() else { return };
    lab.sh(
        "mkdir -p /tmp/images/sub; cd /tmp/images; cp ../a.img .hidden; cp ../a.img sub; ln -s ../a.img link",
    );
    fs::write(lab.path("/tmp/images/middle"), overlay("/tmp/a.img")).unwrap();
    write_topology(&lab, "/tmp/images", "top");
    let server = UnixListener::bind(lab.path("/tmp/nbd")).unwrap();
    server.set_nonblocking(true).unwrap();

    let run = [&RUN[..], &["/tmp/images/top"]].concat();
    for (image, named) in [
        (overlay("/tmp/a.img"), "/tmp/a.img"),
        (overlay("../a.img"), "../a.img"),
        (overlay(".hidden"), ".hidden"),
        (overlay("sub/a.img"), "sub/a.img"),
        (overlay("link"), "/tmp/images/link"),
        (overlay("middle"), "/tmp/a.img"),
        (overlay("nbd+unix:///?socket=/tmp/nbd"), "nbd+unix://"),
        (overlay(r#"json:{"driver":"file","filename":"/tmp/a.img"}"#), "json:"),
        (vmdk("/tmp/a.img"), "/tmp/a.img"),
    ] {
        fs::write(lab.path("/tmp/images/top"), image).unwrap();
        assert_says(&lab.fails(&run, 2), &[named, "qemu-img convert"]);
    }
    assert_says(&lab.fails(&["lab", "up", "/tmp/images"], 2), &["/tmp/a.img", "qemu-img convert"]);
    assert_eq!(server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    fs::write(lab.path("/tmp/images/top"), overlay("top")).unwrap();
    assert_says(&lab.fails(&run, 1), &["form a loop"]);
    assert_eq!((lab.names().len(), files(&lab)), (0, String::new()));
}

#[test]
fn a_node_keeps_the_disks_that_it_has_from_a_refused_image() {
    let Some(lab) = lab_with_counter() else { return };
    let up = |image: &str, count: &str| {
        write_topology(&lab, "/tmp", image);
        boot(&lab, &["lab", "up", "/tmp"], "n", count);
    };
    fs::write(lab.path("/tmp/top"), overlay("a.img")).unwrap();
    up("top", "A1");

    lab.sh("cd /tmp; mkdir elsewhere; mv a.img elsewhere; ln -s elsewhere/a.img");
    assert_says(&lab.fails(&["lab", "up", "--reconfigure", "/tmp"], 2), &["qemu-img convert"]);
    up("top", "A2");
    write_counter(&lab, "/tmp/b.img", 'B');
    up("b.img", "B1");
    up("top", "A3");
}
