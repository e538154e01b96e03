//! `vswitchctl __complete`, which the shell completion scripts run on every Tab press. It must be fast, and it prints no errors.

use std::ffi::OsString;
use std::time::Duration;

use serde::de::DeserializeOwned;
use vswitch_lab::labels;
use vswitch_proto::api::{ContainerSummary, Network, Node, Port};
use vswitch_proto::id::{InterfaceName, Name};

use crate::args::{definition, socket_at};
use crate::client::{Call, Client};
use crate::completion::{Candidate, Phase, Source, expected};
use crate::failure::{Failure, print};

/// Maximum time to wait for the daemon to return names.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Value of a switch port's `owner` field if the port connects the host itself rather than a container. Commands also accept this
/// word in place of a container name.
const HOST: &str = "host";

pub async fn complete(client: Client, words: &[OsString]) -> Result<u8, Failure> {
    let words: Vec<String> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let expected = expected(&definition(), &words);
    if expected.sources.contains(&Source::Files) {
        print("files\n")?;
        return Ok(0);
    }

    let client = match expected.host.as_deref().map(|host| socket_at(host.as_ref())) {
        None => client,
        Some(Ok(socket)) => Client::new(socket.path),
        Some(Err(_)) => return Ok(0),
    };

    let mut candidates = expected.candidates;
    for source in expected.sources {
        let found = values(&client, source).await;
        let begun = found.into_iter().filter(|found| found.word.starts_with(&expected.value));
        candidates
            .extend(begun.map(|found| Candidate { word: expected.before.clone() + &found.word, ..found }));
    }

    print(format!("words\n{}", candidates.iter().map(line).collect::<String>()))?;
    Ok(0)
}

fn line(Candidate { word, help }: &Candidate) -> String {
    // Use only the first line of a long description.
    let help: String = help.lines().next().unwrap_or_default().chars().filter(|c| !c.is_control()).collect();
    format!("{word}\t{help}\n")
}

async fn values(client: &Client, source: Source) -> Vec<Candidate> {
    let word = |word: &str| Candidate { word: word.into(), help: String::new() };
    match source {
        Source::Containers(phase) => containers(client, phase).await,
        Source::Networks => {
            named(client, &["networks"], |network: Network| (network.name, network.driver)).await
        }
        Source::Interfaces => interfaces(client).await,
        Source::Nodes => {
            named(client, &["nodes"], |node: Node| (node.name.to_string(), node.address.to_string())).await
        }
        Source::LabNodes => {
            let shown = |mut container: ContainerSummary| {
                let mut label = |key| container.labels.remove(key).unwrap_or_default();
                (label(labels::NODE), label(labels::LAB))
            };
            named(client, &["containers"], shown).await
        }
        Source::Words(words) => words.iter().copied().map(word).collect(),
        Source::Keys(keys) => keys.iter().map(|(key, _)| word(&format!("{key}="))).collect(),
        Source::Files => Vec::new(),
    }
}

async fn containers(client: &Client, phase: Phase) -> Vec<Candidate> {
    let fits = move |state: &str| match phase {
        Phase::Any => true,
        Phase::Running => matches!(state, "running" | "restarting"),
        Phase::Stopped => matches!(state, "created" | "exited"),
    };
    let shown = move |container: ContainerSummary| {
        let name = if fits(&container.state) { container.names } else { String::new() };
        (name, container.status)
    };
    named(client, &["containers"], shown).await
}

async fn interfaces(client: &Client) -> Vec<Candidate> {
    let call = Call::get(&["ports"]).timeout(Some(ANSWER_TIMEOUT));
    let ports: Vec<Port> = client.fetch(call).await.unwrap_or_default();
    let ports = ports.into_iter().filter(|port| port.interface.parse::<InterfaceName>().is_ok());
    let shown = |port: Port| {
        let container = if port.owner == HOST { HOST } else { port.container.as_str() };
        Candidate { word: format!("{container}:{}", port.interface), help: port.network.to_string() }
    };
    ports.map(shown).collect()
}

/// Fetches a list of objects from the daemon, and returns their names and descriptions as candidates.
async fn named<T: DeserializeOwned>(
    client: &Client,
    path: &[&str],
    shown: impl Fn(T) -> (String, String),
) -> Vec<Candidate> {
    let call = Call::get(path).query("all", "true").timeout(Some(ANSWER_TIMEOUT));
    let things: Vec<T> = client.fetch(call).await.unwrap_or_default();
    things
        .into_iter()
        .map(shown)
        .filter(|(name, _)| is_safe(name))
        .map(|(word, help)| Candidate { word, help })
        .collect()
}

/// Whether a completion candidate from the daemon is safe to pass to the shell, which requires it to be a valid `Name`.
fn is_safe(word: &str) -> bool {
    word.parse::<Name>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_are_offered_to_a_shell() {
        assert!(is_safe("web"));
        for word in ["$(touch x)", "a;b", "`c`", "*", "-rf", "a b", ""] {
            assert!(!is_safe(word), "{word}");
        }
        let odd = Candidate { word: "web".into(), help: "Up\t\u{1b}1 s\nx".into() };
        assert_eq!(line(&odd), "web\tUp1 s\n");
    }
}
