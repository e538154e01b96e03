//! Prints the I/O engines that work on this machine, except for the daemon's default engine. The Makefile uses the list.

use vswitch_dataplane::worker::Dataplane;
use vswitch_tests::engines::{config, engines};

fn main() {
    let chosen = Dataplane::start(config(None)).expect("an engine works").engine();
    engines().iter().filter(|&&engine| engine != chosen).for_each(|engine| println!("{engine}"));
}
