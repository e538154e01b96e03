//! Random commands and faults. A guest's data must stay until a command names it for deletion. `DISKS_SEED` is a number or `random`.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use serde_json::json;
use vswitch_tests::boot::Machine;
use vswitch_tests::guest;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::wait::wait_until;

use super::disks::{RUN, wait_for_count, write_counter, write_topology};
use super::ownership::write_nodes;

const NODE: &str = "clab-x-n";

#[derive(Debug, Clone, Copy)]
enum Step {
    Run,
    Boot,
    Remove,
    Rename,
    Grow,
    LabUp,
    LabDown,
    Prune,
    Reboot,
    KillDaemon,
    KillCommand,
    LoseStore,
    MoveFolder,
    MoveImage,
    ChangeImage,
    LoseNode,
    /// Commands for a file in another folder that has the lab's name. The value is the node name of its virtual machine, if any.
    Namesake(Option<&'static str>),
}

struct Guest {
    tag: char,
    boots: u8,
    directory: String,
}

struct World {
    machine: Machine,
    guests: BTreeMap<String, Guest>,
    folder: String,
    image: String,
    /// The tag of the image's current content.
    tag: char,
}

impl World {
    fn start(&mut self) {
        let [labs, user] = ["labs", "user"].map(|name| self.machine.disk(name).display().to_string());
        let lab = self.machine.lab();
        lab.sh(&format!(
            "cd /tmp; mkdir vswitch-labs user; mount --bind {labs} vswitch-labs; mount --bind {user} user"
        ));
        lab.start();
    }

    /// Boots a new or existing guest, checks that it has counted all of its boots, and leaves it running or stopped.
    fn boot(&mut self, name: &str) {
        let (stays, image) =
            (self.machine.random.random_bool(0.5), format!("{}/{}", self.folder, self.image));
        let lab = self.machine.lab();
        let exists = lab.ctl(&["stop", "-t0", name]).code == 0;
        match self.guests.get(name) {
            _ if name == NODE => lab.ok(&["lab", "up", &self.folder]),
            Some(_) if exists => lab.ok(&["start", name]),
            Some(guest) => lab.ok(&["vm", "run", &guest.directory]),
            None => lab.ok(&[&RUN, &["--name", name, &image][..]].concat()),
        };
        let directory = lab.inspect(name).config.labels["vm.directory"].clone();
        let guest = self.guests.entry(name.into()).or_insert(Guest { tag: self.tag, boots: 0, directory });
        guest.boots += 1;
        wait_for_count(lab, name, &format!("{}{}", guest.tag, char::from(b'0' + guest.boots)));
        if !stays {
            lab.ok(&["stop", "-t0", name]);
        }
    }

    /// Runs random commands for a namesake of the lab, and then removes the namesake.
    fn run_namesake(&mut self, vm: Option<&str>, number: usize) {
        let mut commands = [&["up"][..], &["up", "--reconfigure"], &["down"], &["down", "--cleanup"]];
        commands.shuffle(&mut self.machine.random);
        let (lab, folder) = (self.machine.lab(), format!("/tmp/user/namesake{number}"));
        let node = json!({"kind": "vm", "disk": "other.img", "memory": "16MB", "kvm": false});
        write_nodes(lab, &folder, vm.map_or(json!({"c": {}}), |name| json!({name: node})));
        write_counter(lab, &format!("{folder}/other.img"), 'z');
        // A namesake can take over a moved lab, and would wait for a guest that ignores its power button.
        lab.ctl(&["stop", "-t0", NODE]);
        for command in commands[..2].iter().chain([&&["down"][..]]) {
            let output = lab.ctl(&[&["lab"], *command, &[&folder]].concat());
            println!("  lab {command:?}: {output:?}");
            assert!([0, 3, 4].contains(&output.code));
            if let Some(vm) = vm.filter(|_| command[0] == "up" && output.code == 0) {
                let name = format!("clab-x-{vm}");
                wait_until("the guest boots", || lab.ok(&["logs", &name]), |log| log.contains("{z"));
            }
        }
    }

    /// Checks that every guest has its disk, and that the lab's name has no other disks.
    fn check_disks(&mut self) {
        let lab = self.machine.lab();
        for (name, Guest { directory, .. }) in &self.guests {
            assert!(lab.path(directory).join("disk").exists(), "the disk of {name} was deleted");
        }
        let listed = lab.ok(&["vm", "disk", "ls", "-q"]);
        let of_lab = Vec::from_iter(listed.lines().filter(|directory| directory.contains("/x/")));
        assert_eq!(of_lab, Vec::from_iter(self.guests.get(NODE).map(|guest| &guest.directory)));
    }

    fn step(&mut self, step: Step, number: usize) {
        let (new, image) = (format!("v{number}"), format!("{}/{}", self.folder, self.image));
        let chosen =
            self.guests.keys().filter(|name| *name != NODE).choose(&mut self.machine.random).cloned();
        let limit = format!("0.{:03}", self.machine.random.random_range(10..600));
        let lab = self.machine.lab();
        let exists = chosen.as_ref().is_some_and(|name| lab.names().contains(name));
        println!("{step:?} {chosen:?}");
        match (step, chosen) {
            (Step::Remove, Some(name)) => {
                let guest = self.guests.remove(&name).unwrap();
                lab.ok(&if exists {
                    ["vm", "rm", "-f", &name]
                } else {
                    ["vm", "disk", "rm", &guest.directory]
                });
                assert!(!lab.path(&guest.directory).exists());
            }
            (Step::Rename, Some(name)) if exists => {
                lab.ok(&["rename", &name, &new]);
                let guest = self.guests.remove(&name).unwrap();
                self.guests.insert(new, guest);
            }
            (Step::Grow, Some(name)) if exists => {
                lab.ok(&["update", &format!("--disk-size={}g", 21 + number), &name]);
            }
            (Step::Boot | Step::Rename | Step::Grow, Some(name)) => self.boot(&name),
            (Step::Run | Step::Boot | Step::Remove | Step::Rename | Step::Grow, _) => self.boot(&new),
            (Step::LabDown, _) if self.guests.remove(NODE).is_some() => {
                // After a move, the folder might hold another lab with the same name.
                let down = lab.ctl(&["lab", "down", &self.folder]);
                if down.code != 0 {
                    assert!(down.stderr.contains("lab down --name x"), "{down:?}");
                    lab.ok(&["lab", "down", "--name", "x"]);
                }
            }
            (Step::LabUp | Step::LabDown, _) => self.boot(NODE),
            (Step::Prune, _) => _ = lab.ok(&["system", "prune", "-af", "--volumes"]),
            (Step::Reboot | Step::LoseStore, _) => {
                self.machine.reboot();
                if matches!(step, Step::LoseStore) {
                    self.machine.lab().sh(&format!("rm {DATA_DIR}/state.journal"));
                }
                self.start();
            }
            (Step::KillDaemon, _) => {
                lab.kill9();
                lab.start();
            }
            (Step::KillCommand, _) => {
                let timeout = ["timeout", "--foreground", "-sKILL", &limit, "/mnt/vswitchctl"];
                lab.run(&[&timeout[..], &RUN, &["--rm", &image]].concat());
            }
            (Step::MoveFolder, _) => {
                lab.sh(&format!("mv {} /tmp/user/{new}", self.folder));
                self.folder = format!("/tmp/user/{new}");
            }
            (Step::MoveImage, _) => {
                lab.sh(&format!("cd {}; mv {image} {new}; touch {new}", self.folder));
                // The file follows only for a new node. An existing node must do without its image.
                self.image = new;
            }
            (Step::ChangeImage, _) => {
                self.tag = char::from(self.tag as u8 + 1);
                write_counter(lab, &image, self.tag);
            }
            (Step::LoseNode, _) => _ = lab.ctl(&["rm", "-f", NODE]),
            (Step::Namesake(vm), _) => self.run_namesake(vm, number),
        }
    }
}

#[test]
fn data_stays_until_a_command_deletes_it() {
    use Step::*;
    if !guest::is_available() {
        return;
    }
    let seed = std::env::var("DISKS_SEED").map_or(1, |seed| seed.parse().unwrap_or_else(|_| rand::random()));
    println!("DISKS_SEED={seed}");
    let (folder, image) = ("/tmp/user/lab".into(), "a.img".into());
    let mut world =
        World { machine: Machine::new(seed, &[]), guests: BTreeMap::new(), folder, image, tag: 'A' };
    world.start();
    world.machine.lab().sh("mkdir /tmp/user/lab");
    let commands = [Run, Boot, Boot, Remove, Rename, Grow, LabUp, LabUp, LabDown, Prune];
    let faults = [Reboot, KillDaemon, KillCommand, LoseStore, MoveFolder, MoveImage, ChangeImage, LoseNode];
    let namesakes = [None, Some("n"), Some("m")].map(Namesake);
    let mut steps = [&commands[..], &faults, &namesakes].concat().repeat(2);
    steps.shuffle(&mut world.machine.random);
    for (number, step) in [ChangeImage, Run, LabUp].into_iter().chain(steps).enumerate() {
        world.step(step, number);
        world.check_disks();
        if !world.guests.contains_key(NODE) {
            write_topology(world.machine.lab(), &world.folder, &world.image);
        }
    }
    for name in Vec::from_iter(world.guests.keys().cloned()) {
        world.boot(&name);
    }
}
