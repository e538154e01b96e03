//! `vswitchctl impair run`: turns the flags into the impairments of both directions, and checks them before anything starts.

use std::path::PathBuf;

use vswitch_deploy::{ImpairedRun, ImpairmentFiles, run_impaired};
use vswitch_lab::netem;
use vswitch_proto::command::{Impairment, ImpairmentError};

use crate::args::{ImpairRunArgs, ImpairmentArgs};
use crate::failure::Failure;

pub async fn run(args: ImpairRunArgs) -> Result<u8, Failure> {
    if args.uplink.is_empty() && args.downlink.is_empty() {
        args.settings.impairment().map_err(Failure::usage)?;
    }

    let mut files = ImpairmentFiles::default();
    let uplink = direction("uplink", &args.settings, &args.uplink, &mut files)?;
    let downlink = direction("downlink", &args.settings, &args.downlink, &mut files)?;
    let seed = args.settings.seed.unwrap_or_else(|| rand::random::<u32>().max(1).into());
    run_impaired(ImpairedRun { uplink, downlink, seed, files, command: args.command }).await
}

/// Returns the impairment of one direction, or `None` if nothing impairs it. It has a seed only if `overrides` has one.
fn direction(
    name: &str,
    shared: &ImpairmentArgs,
    overrides: &[(String, String)],
    files: &mut ImpairmentFiles,
) -> Result<Option<Impairment>, Failure> {
    let mut base = Impairment { seed: 0, ..shared.unchecked() };
    let mut trace = shared.trace.clone();

    // A rate and a trace exclude each other, so either of them replaces both.
    if overrides.iter().any(|(key, _)| key == "rate" || key == "trace") {
        base.bits_per_s = 0;
        trace = None;
    }

    let (mut impairment, own_files) =
        netem::overridden(base, overrides, &format!("--{name}")).map_err(Failure::usage)?;
    let schedule = own_files.schedule.map(PathBuf::from).or_else(|| shared.schedule.clone());
    let trace = own_files.trace.map(PathBuf::from).or(trace);
    // Exit code 1 would look like the program's.
    files.add(&mut impairment, schedule, trace).map_err(Failure::usage)?;

    let mistake = match impairment.check() {
        Ok(()) => return Ok(Some(impairment)),
        Err(ImpairmentError::Nothing) if impairment.has_queue() => ImpairmentError::QueueWithoutRate,
        Err(ImpairmentError::Nothing) if impairment.codel_target_us > 0 => ImpairmentError::CodelWithoutRate,
        Err(ImpairmentError::Nothing) => return Ok(None),
        Err(mistake) => mistake,
    };
    Err(Failure::usage(format_args!("{name}: {mistake}")))
}
