//! Implementation of the commands. Each command sends requests to the daemon and prints the responses.

mod amend;
mod capture;
mod cluster;
mod complete;
mod container;
mod diagnosis;
mod drops;
mod flow;
mod forward;
mod graph;
mod guest;
mod impair;
mod info;
mod inspect;
mod lab;
mod lab_names;
mod local;
mod man;
mod network;
mod node;
mod outcome;
mod port;
mod prune;
mod remove;
mod run;
mod stream;
mod switch;
mod trace;
mod vm;

use outcome::each;

use crate::args::{Cli, Command, ContainerCommand, SystemCommand, Verb};
use crate::client::{Call, Client};
use crate::failure::Failure;

/// Runs a command and returns its exit code.
///
/// # Errors
/// When the command failed as a whole.
pub async fn execute(mut cli: Cli, commit: &str) -> Result<u8, Failure> {
    let client = Client::new(cli.host.path.clone());
    lab_names::resolve(&client, &mut cli.command).await?;
    match cli.command {
        Command::Network(command) => network::execute(&client, command).await,
        Command::Container(command) => management(&client, command).await,
        Command::Verb(verb) => verb_of_container(&client, verb).await,
        Command::Ps(args) => container::ps(&client, args).await,
        Command::Inspect(args) => inspect::inspect(&client, args).await,
        Command::Vm(command) => vm::execute(&client, command).await,
        Command::Cluster(command) => cluster::execute(&client, command, &cli.host).await,
        Command::Node(command) => node::execute(&client, command).await,
        Command::Forward(args) => forward::execute(&client, args).await,
        Command::Port(args) => port::execute(&client, args).await,
        Command::Fdb(command) => switch::fdb(&client, command).await,
        Command::Flow(command) => flow::execute(&client, command).await,
        Command::Impair(command) => impair::execute(&client, command).await,
        Command::Link(command) => impair::link(&client, command).await,
        Command::Lab(command) => lab::execute(client, command).await,
        Command::Trace(args) => trace::execute(&client, args).await,
        Command::Capture(args) => capture::execute(&client, args).await,
        Command::Drops(args) => drops::execute(&client, args).await,
        Command::Graph(args) => graph::execute(&client, args).await,
        Command::Verify(args) => diagnosis::verify(&client, &args).await,
        Command::Doctor(args) => diagnosis::doctor(&client, &args).await,
        Command::Stats(args) => switch::stats(&client, args).await,
        Command::Events(args) => stream::events(&client, args).await,
        Command::Info(args) => info::info(&client, args).await,
        Command::System(SystemCommand::Events(args)) => stream::events(&client, args).await,
        Command::System(SystemCommand::Info(args)) => info::info(&client, args).await,
        Command::System(SystemCommand::Prune { prune, .. }) => prune::all(&client, prune).await,
        Command::Complete { words } => complete::complete(client, &words).await,
        Command::Completion { shell } => local::completion(shell),
        Command::Version(args) => local::version(&client, args, commit).await,
        Command::Man { out } => man::man(&out),
    }
}

async fn management(client: &Client, command: ContainerCommand) -> Result<u8, Failure> {
    match command {
        ContainerCommand::Ls(args) => container::ps(client, args).await,
        ContainerCommand::Inspect { format, references } => {
            inspect::containers(client, &format, &references.containers).await
        }
        ContainerCommand::Port { container, port } => port::published(client, &container, port).await,
        ContainerCommand::Prune(args) => prune::containers(client, args).await,
        ContainerCommand::Stats(args) => switch::stats(client, args).await,
        ContainerCommand::Verb(verb) => verb_of_container(client, verb).await,
    }
}

async fn verb_of_container(client: &Client, verb: Verb) -> Result<u8, Failure> {
    match verb {
        Verb::Run(args) => run::run(client, args).await,
        Verb::Create(args) => run::create(client, args).await,
        Verb::Start(references) => container::start(client, references).await,
        Verb::Attach(args) => run::attach(client, args).await,
        Verb::Exec(args) => run::exec(client, args).await,
        Verb::Logs(args) => stream::logs(client, args).await,
        Verb::Stop(args) => container::stop(client, args).await,
        Verb::Restart(args) => amend::restart(client, args).await,
        Verb::Rename(args) => amend::rename(client, &args).await,
        Verb::Update(args) => amend::update(client, args).await,
        Verb::Top(args) => amend::top(client, args).await,
        Verb::Kill(args) => {
            let signal = args.signal;
            each(client, args.references.containers, |c| {
                Call::post(&["containers", c, "kill"]).query("signal", &signal)
            })
            .await
        }
        Verb::Rm(args) => remove::containers(client, args.references.containers, args.force).await,
        Verb::Wait(references) => container::wait(client, references).await,
        Verb::Adopt(args) => container::adopt(client, args).await,
    }
}
