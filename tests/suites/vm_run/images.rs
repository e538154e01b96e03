//! An image cannot give its guest the user's other files.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;

use vswitch_tests::ctl::assert_says;

use super::disks::{RUN, boot, lab_with_counter, run, write_counter, write_topology};
use super::files;
use crate::lab_vms::overlay;

/// Returns a VMDK descriptor whose only extent is a file.
fn vmdk(extent: &str) -> Vec<u8> {
    format!(
        "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"{extent}\" 0\n"
    )
    .into()
}

/// Returns a qcow2 image of version 3 that keeps its data in an external file.
fn with_data_file(backing: &str, data_file: &str) -> Vec<u8> {
    let mut image = overlay(backing);
    image[7] = 3;

    // The feature bits, 16-bit refcounts, the header's length, and the extension that names the file.
    let fields = [0, 4, 0, 0, 0, 0, 4, 104, 0x4441_5441, data_file.len() as u32];
    let bytes = [&fields.map(u32::to_be_bytes).concat(), data_file.as_bytes()].concat();
    image[72..][..bytes.len()].copy_from_slice(&bytes);
    image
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

    let command = [&RUN[..], &["/tmp/images/top"]].concat();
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
        (with_data_file("", "/tmp/a.img"), "/tmp/a.img"),
    ] {
        fs::write(lab.path("/tmp/images/top"), image).unwrap();
        assert_says(&lab.fails(&command, 2), &[named, "qemu-img convert"]);
    }
    assert_says(&lab.fails(&["lab", "up", "/tmp/images"], 2), &["/tmp/a.img", "qemu-img convert"]);
    assert_eq!(server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    fs::write(lab.path("/tmp/images/top"), overlay("top")).unwrap();
    assert_says(&lab.fails(&command, 1), &["form a loop"]);
    assert_eq!((lab.names().len(), files(&lab)), (0, String::new()));
}

#[test]
fn a_directory_that_imitates_a_disk_is_checked_too() {
    let Some(lab) = lab_with_counter() else { return };
    let assert_refused = |directory: &str| {
        assert_says(&lab.fails(&[&RUN[..], &[directory]].concat(), 2), &["a.img", "qemu-img convert"]);
    };

    lab.sh("mkdir /tmp/old; touch /tmp/old/a.version");
    fs::write(lab.path("/tmp/old/a.qcow2"), overlay("../a.img")).unwrap();
    assert_refused("/tmp/old");

    // The settings ask for a larger disk, and the data file must not grow with it.
    run(&lab, "r1", &["/tmp/a.img"], "A1");
    lab.sh(&format!("cp -r {} /tmp/new", lab.inspect("r1").config.labels["vm.directory"]));
    fs::write(lab.path("/tmp/new/disk/overlay.qcow2"), with_data_file("image", "/tmp/a.img")).unwrap();
    assert_refused("/tmp/new");
    assert_eq!(fs::metadata(lab.path("/tmp/a.img")).unwrap().len(), 1 << 20);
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
