//! Shell completion. This module does no I/O: given the clap definition and the words up to the cursor, it returns what may come
//! next.
//!
//! An argument's value name determines how it is completed. An argument whose value is named `CONTAINER`, `NETWORK`, `NODE` or
//! `FILE` needs no further setup; see [`by_name`].
//!
//! The shell scripts run `vswitchctl __complete -- WORD...` on every Tab press. They are installed as files and may be older or
//! newer than the program, so the output format must stay stable. The first line is `files` or `words`. After `words`, each line
//! holds a candidate, a tab and a description. The scripts never evaluate a candidate.
#![deny(clippy::disallowed_methods)]

use std::any::TypeId;

use clap::{Arg, Command};

use crate::filter::{ContainerFilter, EventFilter, NetworkFilter};
use crate::listing::{ItemFormat, ListFormat};
use crate::prune::PruneFilter;

/// The completion script for bash.
pub const BASH: &str = include_str!("completion/vswitchctl.bash");
/// The completion script for fish.
pub const FISH: &str = include_str!("completion/vswitchctl.fish");
/// The completion script for zsh.
pub const ZSH: &str = include_str!("completion/_vswitchctl");

/// A kind of value that can be completed, such as container names or files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Containers(Phase),
    Networks,
    /// Container interfaces, written as `CONTAINER:INTERFACE`.
    Interfaces,
    Nodes,
    /// Nodes of labs.
    LabNodes,
    /// Local files, which the shell completes by itself.
    Files,
    Words(&'static [&'static str]),
    /// The keys that `--filter` accepts, each with the kind of value to complete after that key.
    Keys(&'static [(&'static str, Option<Source>)]),
}

/// Selects which containers shell completion offers for a command: all, running or stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Any,
    Running,
    Stopped,
}

/// A candidate with its description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub word: String,
    pub help: String,
}

/// The possible completions of the last word, as far as they can be determined without the daemon.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Subcommands and flags that start with the typed word.
    pub candidates: Vec<Candidate>,
    /// The kinds of value to offer as candidates, such as container names.
    pub sources: Vec<Source>,
    /// The part of the word that precedes the value, such as `--network=`.
    pub before: String,
    /// The part of the value that has been typed so far.
    pub value: String,
    /// The value of `--host`, if the command line has one.
    pub host: Option<String>,
}

const ANY: Option<Source> = Some(Source::Containers(Phase::Any));
const BOOLEAN: Option<Source> = Some(Source::Words(&["false", "true"]));

const CONTAINER_KEYS: &[(&str, Option<Source>)] = &[
    ("before", ANY),
    ("exited", None),
    ("expose", None),
    ("health", Some(Source::Words(&["healthy", "none", "starting", "unhealthy"]))),
    ("id", None),
    ("label", None),
    ("name", ANY),
    ("network", Some(Source::Networks)),
    ("publish", None),
    ("since", ANY),
    ("status", Some(Source::Words(&["created", "exited", "restarting", "running"]))),
];

const NETWORK_KEYS: &[(&str, Option<Source>)] = &[
    ("dangling", BOOLEAN),
    ("driver", Some(Source::Words(&["bridge", "host", "macvlan", "null", "overlay"]))),
    ("id", None),
    ("label", None),
    ("name", Some(Source::Networks)),
    ("scope", Some(Source::Words(&["global", "local"]))),
    ("type", Some(Source::Words(&["builtin", "custom"]))),
];

const EVENT_KEYS: &[(&str, Option<Source>)] = &[
    ("container", ANY),
    (
        "event",
        Some(Source::Words(&[
            "connect",
            "create",
            "destroy",
            "die",
            "disconnect",
            "remove",
            "rename",
            "start",
            "trouble",
            "update",
        ])),
    ),
    ("label", None),
    ("network", Some(Source::Networks)),
    ("node", Some(Source::Nodes)),
    ("scope", Some(Source::Words(&["local", "swarm"]))),
    ("type", Some(Source::Words(&["container", "network", "node"]))),
];

const PRUNE_KEYS: &[(&str, Option<Source>)] = &[("label", None), ("label!", None), ("until", None)];

/// Returns the kind of value to complete for an argument, based on its placeholder in the help, such as `NETWORK`.
fn by_name(name: &str, phase: Phase) -> Option<Source> {
    Some(match name {
        "CONTAINER" | "SOURCE" | "DESTINATION" => Source::Containers(phase),
        "NETWORK" => Source::Networks,
        "CONTAINER:INTERFACE" | "CONTAINER[:INTERFACE]" => Source::Interfaces,
        "NODE" => Source::Nodes,
        "COMMAND" | "DIR" | "FILE" | "HOST:CONTAINER[:ro]" | "PATH" | "[unix://]PATH" => Source::Files,
        "MODEL" => Source::Words(&["e1000", "e1000e", "rtl8139", "virtio-net-pci", "vmxnet3"]),
        "POLICY" => Source::Words(&["always", "no", "on-failure", "unless-stopped"]),
        "SIGNAL" => Source::Words(&["HUP", "INT", "KILL", "QUIT", "TERM", "USR1", "USR2"]),
        _ => return None,
    })
}

/// Returns the source of candidates for an argument, based on its Rust type.
fn by_type(argument: &Arg) -> Option<Source> {
    let id = argument.get_value_parser().type_id();
    let is = |other: TypeId| id == other;
    Some(match () {
        () if is(TypeId::of::<ContainerFilter>()) => Source::Keys(CONTAINER_KEYS),
        () if is(TypeId::of::<NetworkFilter>()) => Source::Keys(NETWORK_KEYS),
        () if is(TypeId::of::<EventFilter>()) => Source::Keys(EVENT_KEYS),
        () if is(TypeId::of::<PruneFilter>()) => Source::Keys(PRUNE_KEYS),
        () if is(TypeId::of::<ListFormat>()) => Source::Words(&["json", "table"]),
        () if is(TypeId::of::<ItemFormat>()) => Source::Words(&["json"]),
        () => return None,
    })
}

/// The parser state after reading all words before the one being completed.
struct TypedWords<'a> {
    command: &'a Command,
    /// Number of positional arguments read so far.
    positionals: usize,
    /// The flag that is waiting for its value, if any.
    pending: Option<&'a Arg>,
    /// Whether flag parsing has ended, so that all remaining words are positional.
    is_over: bool,
    is_forced: bool,
    host: Option<String>,
}

/// Determines the possible completions of the last of `words`. `words` excludes the program name, and `root` must already be
/// built.
pub fn expected(root: &Command, words: &[String]) -> Expected {
    let Some((last, before)) = words.split_last() else { return Expected::default() };
    let mut typed = TypedWords {
        command: root,
        positionals: 0,
        pending: None,
        is_over: false,
        is_forced: false,
        host: None,
    };
    before.iter().for_each(|word| typed.push(word));
    let mut expected = typed.expected(last);
    expected.host = typed.host;
    expected
}

impl<'a> TypedWords<'a> {
    fn push(&mut self, word: &str) {
        if let Some(flag) = self.pending.take() {
            self.note(flag, word);
        } else if self.is_over || !word.starts_with('-') || word == "-" {
            self.push_positional(word);
        } else if word == "--" {
            self.is_over = true;
        } else if let Some(long) = word.strip_prefix("--") {
            let (name, value) =
                long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
            match (self.long(name), value) {
                (Some(flag), Some(value)) => self.note(flag, value),
                (Some(flag), None) => self.push_flag(flag),
                (None, _) => {}
            }
        } else {
            self.push_short(&word[1..]);
        }
    }

    fn push_positional(&mut self, word: &str) {
        if let Some(below) =
            self.command.find_subcommand(word).filter(|_| self.positionals == 0 && !self.is_over)
        {
            self.command = below;
            return;
        }
        // Any flags after this word belong to the container's command.
        self.is_over |= self.positional().is_some_and(Arg::is_trailing_var_arg_set);
        self.positionals += 1;
    }

    /// Reads a group of short flags such as `-it`. The last flag may take a value.
    fn push_short(&mut self, letters: &str) {
        for (at, letter) in letters.char_indices() {
            let Some(flag) = self.command.get_arguments().find(|flag| flag.get_short() == Some(letter))
            else {
                return;
            };
            if takes_value(flag) {
                match letters[at + letter.len_utf8()..].trim_start_matches('=') {
                    "" => self.pending = Some(flag),
                    value => self.note(flag, value),
                }
                return;
            }
            self.push_flag(flag);
        }
    }

    fn push_flag(&mut self, flag: &'a Arg) {
        self.is_forced |= flag.get_id() == "force";
        self.pending = Some(flag).filter(|flag| takes_value(flag));
    }

    fn note(&mut self, flag: &Arg, value: &str) {
        if flag.get_id() == "host" {
            self.host = Some(value.into());
        }
    }

    fn long(&self, name: &str) -> Option<&'a Arg> {
        let is_called = |flag: &&Arg| {
            flag.get_long() == Some(name)
                || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
        };
        self.command.get_arguments().find(is_called)
    }

    /// Returns the positional argument that the next non-flag word belongs to.
    fn positional(&self) -> Option<&'a Arg> {
        let mut all = self.command.get_positionals();
        let takes_all = |last: &&Arg| last.get_num_args().is_some_and(|count| count.max_values() > 1);
        all.nth(self.positionals).or_else(|| self.command.get_positionals().last().filter(takes_all))
    }

    fn expected(&self, word: &str) -> Expected {
        if let Some(flag) = self.pending {
            return self.value_of(flag, "", word);
        }

        if word.starts_with('-') && !self.is_over {
            let assigned = word.strip_prefix("--").and_then(|long| long.split_once('='));
            return match assigned.and_then(|(name, value)| Some((self.long(name)?, value))) {
                Some((flag, value)) => self.value_of(flag, &word[..word.len() - value.len()], value),
                None => Expected { candidates: self.flags(word), ..Expected::default() },
            };
        }

        let expected =
            self.positional().map(|argument| self.value_of(argument, "", word)).unwrap_or_default();
        let may_be_command = self.positionals == 0 && !self.is_over;
        let commands =
            self.command.get_subcommands().filter(|command| may_be_command && !command.is_hide_set());
        let named = commands.filter(|command| command.get_name().starts_with(word));
        let candidates = named.map(|command| Candidate::new(command.get_name(), command.get_about()));
        Expected { candidates: candidates.chain(expected.candidates).collect(), ..expected }
    }

    fn flags(&self, word: &str) -> Vec<Candidate> {
        let flags = self.command.get_arguments().filter(|flag| !flag.is_positional() && !flag.is_hide_set());
        let spelled = flags.flat_map(|flag| {
            let short = flag.get_short().map(|short| format!("-{short}"));
            let long = flag.get_long().map(|long| format!("--{long}"));
            [short, long].into_iter().flatten().map(move |spelling| (flag, spelling))
        });
        let begun = spelled.filter(|(_, spelling)| spelling.starts_with(word));
        begun.map(|(flag, spelling)| Candidate::new(&spelling, flag.get_help())).collect()
    }

    /// Returns the completions for an argument's value. `value` is the part typed so far, and `before` is what precedes it in the
    /// same word.
    fn value_of(&self, argument: &Arg, before: &str, value: &str) -> Expected {
        let names = argument.get_value_names().unwrap_or_default();
        let named =
            names.iter().flat_map(|name| name.split('|')).filter_map(|name| by_name(name, self.phase()));
        let mut sources: Vec<Source> = by_type(argument).into_iter().chain(named).collect();

        let mut begin = 0;
        if let [Source::Keys(keys)] = sources[..]
            && let Some((key, _)) = value.split_once('=')
        {
            let known = keys.iter().find(|(known, _)| *known == key);
            sources = known.and_then(|(_, values)| *values).into_iter().collect();
            begin = key.len() + 1;
        }

        // Lab nodes need a special case, because they have the same value name as cluster nodes.
        if argument.get_id() == "lab_node" {
            sources = vec![Source::LabNodes];
        }

        // `run --network` also accepts `container:NAME`.
        if argument.get_id() == "networks" && !argument.is_positional() {
            match value.strip_prefix("container:") {
                Some(name) => {
                    sources = vec![Source::Containers(Phase::Running)];
                    begin = value.len() - name.len();
                }
                None => sources.push(Source::Words(&["container:"])),
            }
        }

        let possible = argument.get_possible_values().into_iter().filter(|v| v.get_name().starts_with(value));
        Expected {
            candidates: possible
                .map(|v| Candidate::new(&format!("{before}{}", v.get_name()), v.get_help()))
                .collect(),
            sources,
            before: format!("{before}{}", &value[..begin]),
            value: value[begin..].into(),
            host: None,
        }
    }

    /// Returns the container states that Docker's completion offers for the current command.
    fn phase(&self) -> Phase {
        match self.command.get_name() {
            "start" => Phase::Stopped,
            "rm" if !self.is_forced => Phase::Stopped,
            "attach" | "exec" | "kill" | "port" | "stop" | "top" | "trace" | "wait" => Phase::Running,
            _ => Phase::Any,
        }
    }
}

/// Whether a flag takes the next word as its value.
fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

impl Candidate {
    fn new(word: &str, help: Option<&clap::builder::StyledStr>) -> Candidate {
        Candidate { word: word.into(), help: help.map(ToString::to_string).unwrap_or_default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::definition;

    /// Returns the completions for a line: the candidate words, the sources, and the prefix and value of the last word.
    fn after(line: &str) -> (Vec<String>, Vec<Source>, String) {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let Expected { candidates, sources, before, value, .. } = expected(&definition(), &words);
        let words = candidates.into_iter().map(|candidate| candidate.word).collect();
        (words, sources, format!("{before}|{value}"))
    }

    #[test]
    fn the_place_says_what_is_meant() {
        use Source::{Containers, Files, Networks, Nodes};
        for (line, sources, value) in [
            ("start we", &[Containers(Phase::Stopped)][..], "|we"),
            ("container start we", &[Containers(Phase::Stopped)], "|we"),
            ("stop -t 3 a ", &[Containers(Phase::Running)], "|"),
            ("rm ", &[Containers(Phase::Stopped)], "|"),
            ("rm -f ", &[Containers(Phase::Any)], "|"),
            ("exec -it -e A=1 ", &[Containers(Phase::Running)], "|"),
            ("exec -it c ", &[Files], "|"),
            ("exec c ls --n", &[Files], "|--n"),
            ("logs --tail=3 ", &[Containers(Phase::Any)], "|"),
            ("inspect ", &[Containers(Phase::Any), Networks], "|"),
            ("network rm a ", &[Networks], "|"),
            ("network connect --ip 10.0.0.1 ", &[Networks], "|"),
            ("network connect net ", &[Containers(Phase::Any)], "|"),
            ("network create ", &[], "|"),
            ("run --network=container:w", &[Containers(Phase::Running)], "--network=container:|w"),
            ("run --link a:b --env-file ", &[Files], "|"),
            ("node rm ", &[Nodes], "|"),
            ("lab exec r", &[Source::LabNodes], "|r"),
            ("lab up ", &[Files], "|"),
            ("link down a:eth0 b:e", &[Source::Interfaces], "|b:e"),
            ("impair set --delay 5ms ", &[Source::Interfaces], "|"),
            ("flow ls -c ", &[Containers(Phase::Any)], "|"),
            ("ps --filter network=w", &[Networks], "network=|w"),
            ("ps -af name=w", &[Containers(Phase::Any)], "name=|w"),
            ("ps --filter=exited=", &[], "--filter=exited=|"),
            ("-H unix:///x start ", &[Containers(Phase::Stopped)], "|"),
        ] {
            let (words, found, typed) = after(line);
            assert_eq!((&found[..], typed.as_str(), &words[..]), (sources, value, &[][..]), "{line}");
        }
        let words = |line: &str| after(line).0;
        assert_eq!(words("netw"), ["network"]);
        assert_eq!(words("network c"), ["create", "connect"]);
        assert_eq!(words("logs --s"), ["--since"]);
        assert_eq!(words("completion "), ["bash", "zsh", "fish"]);
        assert!(words("run --oom-kill").is_empty(), "refused flags are not offered");
        assert!(words("port l").contains(&"ls".into()) && !after("port w").1.is_empty());
        assert!(words("-").contains(&"-H".into()));
        let host =
            |line: &str| expected(&definition(), &line.split(' ').map(String::from).collect::<Vec<_>>()).host;
        assert_eq!(host("start -H /a x --host=/b ").as_deref(), Some("/b"));
        assert_eq!(expected(&definition(), &[]), Expected::default());
    }

    /// The error message for an unknown filter lists the valid keys, so compare against that.
    #[test]
    fn all_keys_of_filters_are_offered() {
        let known = |error: String| error.rsplit("valid filters: ").next().unwrap().to_owned();
        let keys =
            |keys: &[(&str, Option<Source>)]| keys.iter().map(|(key, _)| *key).collect::<Vec<_>>().join(", ");
        let unknown = "nope=1";
        assert_eq!(keys(CONTAINER_KEYS), known(unknown.parse::<ContainerFilter>().unwrap_err()));
        assert_eq!(keys(NETWORK_KEYS), known(unknown.parse::<NetworkFilter>().unwrap_err()));
        assert_eq!(keys(EVENT_KEYS), known(unknown.parse::<EventFilter>().unwrap_err()));
        assert_eq!(keys(PRUNE_KEYS), known(unknown.parse::<PruneFilter>().unwrap_err()));
    }
}
