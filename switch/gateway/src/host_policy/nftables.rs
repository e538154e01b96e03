//! Reads the nftables ruleset, including the rules of iptables-nft, over netlink (include/uapi/linux/netfilter/nf_tables.h).

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;

use nix::sys::socket::SockProtocol;
use vswitch_sys::netlink::{REQUEST, ask, attribute, attributes, dump, encode};

use super::open_netlink;
use super::ruleset::{BaseChain, Field, IPV4, IPV6, NETDEV, Name, Rule, Ruleset, Step, TCP_FLAGS, Verdict};

mod marks;
mod xtables;

/// Netlink message types: the nftables subsystem ID combined with `NFT_MSG_GET*`.
const SUBSYSTEM: u16 = 10 << 8;
const GET_CHAINS: u16 = SUBSYSTEM | 4;
const GET_RULES: u16 = SUBSYSTEM | 7;
const GET_SETS: u16 = SUBSYSTEM | 10;
const GET_ELEMENTS: u16 = SUBSYSTEM | 13;
const GET_GENERATION: u16 = SUBSYSTEM | 16;

/// Flags of sets (`NFT_SET_*`).
const INTERVAL: u32 = 0x04;
const TIMEOUT_OR_DYNAMIC: u32 = 0x10 | 0x20;

/// Length of `struct nfgenmsg`, whose first byte is the family.
const HEADER_BYTES: usize = 4;

/// Attribute that holds the table name in messages about chains, rules, sets and set elements.
const TABLE: u16 = 1;

/// The attributes of a message or of an expression.
#[derive(Debug, Clone, Copy)]
struct Attributes<'a>(&'a [u8]);

impl<'a> Attributes<'a> {
    fn of_message(message: &'a [u8]) -> Attributes<'a> {
        Attributes(message.get(HEADER_BYTES..).unwrap_or_default())
    }

    fn bytes(self, kind: u16) -> &'a [u8] {
        attribute(self.0, kind).unwrap_or_default()
    }

    fn nested(self, kind: u16) -> Attributes<'a> {
        Attributes(self.bytes(kind))
    }

    fn list(self, kind: u16) -> impl Iterator<Item = Attributes<'a>> {
        attributes(self.bytes(kind)).map(|(_, item)| Attributes(item))
    }

    fn number(self, kind: u16) -> Option<u32> {
        self.bytes(kind).first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
    }

    fn text(self, kind: u16) -> String {
        String::from_utf8_lossy(self.bytes(kind)).trim_end_matches('\0').into()
    }

    /// Reads a 1-byte or 4-byte constant (`NFTA_DATA_VALUE`), the sizes that a [`Field`] can have.
    fn value(self, kind: u16) -> Option<u32> {
        match *self.nested(kind).bytes(1) {
            [byte] => Some(byte.into()),
            [a, b, c, d] => Some(u32::from_ne_bytes([a, b, c, d])),
            _ => None,
        }
    }

    /// Reads a verdict (`NFTA_DATA_VERDICT`). Jump targets are resolved in the table of `chain`. Returns `None` for an
    /// unsupported verdict, such as `queue`.
    fn verdict(self, kind: u16, chain: &Name) -> Option<Verdict> {
        let verdict = self.nested(kind).nested(2);
        let target = || Name { name: verdict.text(2), ..chain.clone() };
        Some(match verdict.number(1)? as i32 {
            0 => Verdict::Drop,
            1 => Verdict::Accept,
            -2 | -1 => Verdict::Continue,
            -3 => Verdict::Jump(target()),
            -4 => Verdict::Goto(target()),
            -5 => Verdict::Return,
            _ => return None,
        })
    }
}

/// Returns the name of the object that a message describes. `kind` is the attribute that holds the name.
fn name_in(message: &[u8], kind: u16) -> Name {
    let all = Attributes::of_message(message);
    Name { family: message.first().copied().unwrap_or(0), table: all.text(TABLE), name: all.text(kind) }
}

/// Reads the ruleset of the calling thread's network namespace.
pub(super) fn read() -> io::Result<Ruleset> {
    const ATTEMPTS: usize = 5;

    let generation = |socket: &OwnedFd| {
        let reply = ask(socket, [GET_GENERATION, REQUEST], &[0; HEADER_BYTES])?;
        io::Result::Ok(Attributes::of_message(&reply).number(1))
    };
    let opened =
        open_netlink(SockProtocol::NetlinkNetFilter).and_then(|socket| Ok((generation(&socket)?, socket)));
    let (mut before, socket) = match opened {
        // The kernel has no nftables.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPROTONOSUPPORT | libc::EINVAL)) => {
            return Ok(Ruleset::default());
        }
        opened => opened?,
    };

    // Retry if the ruleset changes during the read. A mix of two versions might accept packets that both versions drop.
    for _ in 0..ATTEMPTS {
        let ruleset = read_once(&socket);
        let after = generation(&socket)?;
        if std::mem::replace(&mut before, after) == after {
            return ruleset;
        }
    }

    Err(io::Error::other("the nftables ruleset kept changing while it was being read"))
}

fn read_once(socket: &OwnedFd) -> io::Result<Ruleset> {
    const CHAIN: u16 = 2;
    const HANDLE: u16 = 3;
    const EXPRESSIONS: u16 = 4;
    const SET_NAME: u16 = 2;

    let chains = dump(socket, GET_CHAINS, &[0; HEADER_BYTES])?;
    let mut ruleset = Ruleset {
        hooks: chains.iter().filter_map(|chain| base_chain(chain)).collect(),
        ..Ruleset::default()
    };

    let sets = dump(socket, GET_SETS, &[0; HEADER_BYTES])?;
    let set_flags = sets.iter().map(|set| (name_in(set, SET_NAME), flags_of_set(set))).collect();

    for message in dump(socket, GET_RULES, &[0; HEADER_BYTES])? {
        let chain = name_in(&message, CHAIN);
        let rule = Attributes::of_message(&message);
        let mut decoder = Decoder {
            socket,
            set_flags: &set_flags,
            chain: &chain,
            loaded: Loaded::Nothing,
            mark_register: None,
            steps: Vec::new(),
        };
        for expression in rule.list(EXPRESSIONS) {
            decoder.expression(&expression.text(1), expression.nested(2))?;
        }

        let handle = rule.bytes(HANDLE).first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        let steps = decoder.steps;
        ruleset.chains.entry(chain).or_default().push(Rule { handle, steps });
    }

    Ok(ruleset)
}

/// Returns the flags of an nftables set. The set is also flagged as dynamic if its elements have a statement that can affect
/// packets, such as a quota. Only counters are exempt.
fn flags_of_set(message: &[u8]) -> u32 {
    const FLAGS: u16 = 3;
    const STATEMENT: u16 = 17;
    const STATEMENTS: u16 = 18;
    let set = Attributes::of_message(message);
    let mut statements = set.list(STATEMENTS).chain([set.nested(STATEMENT)]);
    let is_dynamic = statements.any(|statement| !matches!(&*statement.text(1), "" | "counter"));
    set.number(FLAGS).unwrap_or(0) | if is_dynamic { TIMEOUT_OR_DYNAMIC } else { 0 }
}

/// Decodes a base chain. Returns `None` unless the chain is on a hook that the host's own packets traverse.
fn base_chain(message: &[u8]) -> Option<BaseChain> {
    const NAME: u16 = 3;
    const HOOK: u16 = 4;
    const POLICY: u16 = 5;
    const TYPE: u16 = 7;
    const FORWARD: u32 = 2;
    const OUTPUT: u32 = 3;
    const POSTROUTING: u32 = 4;
    const INGRESS: u32 = 5;
    const CONNTRACK_PRIORITY: i32 = -200;

    let name = name_in(message, NAME);
    let chain = Attributes::of_message(message);
    let hook = chain.nested(HOOK).number(1).filter(|hook| *hook != FORWARD)?;
    let priority = chain.nested(HOOK).number(2)? as i32;

    Some(BaseChain {
        is_nat: chain.text(TYPE) == "nat",
        is_outbound: matches!(hook, OUTPUT | POSTROUTING),
        knows_state: name.family != NETDEV && hook != INGRESS && priority > CONNTRACK_PRIORITY,
        has_drop_policy: chain.number(POLICY) == Some(0),
        name,
    })
}

/// The value that an nftables rule has loaded into a register, for its next expression to compare.
#[derive(Debug, Clone, Copy)]
enum Loaded {
    Nothing,
    Field { field: Field, register: u32, mask: u32 },
    Other,
}

/// Converts the expressions of one nftables rule into `Step` values for the ruleset analysis.
struct Decoder<'a> {
    socket: &'a OwnedFd,
    set_flags: &'a HashMap<Name, u32>,
    chain: &'a Name,
    loaded: Loaded,
    /// The register that holds the packet mark or the connection mark, or some of its bits.
    mark_register: Option<u32>,
    steps: Vec<Step>,
}

impl Decoder<'_> {
    /// Decodes one nftables expression. Only the expressions listed in this function are compatible with kernel offload.
    ///
    /// The numeric literals are the expression's attribute types (`NFTA_*`). Some expressions can either read or write a value.
    /// Attribute 1, the destination register, is present only when they read.
    fn expression(&mut self, name: &str, data: Attributes<'_>) -> io::Result<()> {
        let reads = data.number(1).is_some();
        let mark_register = self.mark_register;
        self.mark_register = marks::register_after(name, data, mark_register);

        match name {
            "counter" | "log" | "last" => {}
            "meta" | "ct" | "payload" if reads => self.load(name, data),
            "exthdr" if reads => {
                // The MSS option appears only in the handshake. Any other TCP option is treated as varying from packet to packet.
                let varies = data.number(6) == Some(1) && data.bytes(2) != [2];
                self.steps.extend(varies.then(|| Step::PerPacket("a TCP option".into())));
                self.loaded = Loaded::Other;
            }
            "meta" if marks::is_copy(name, data, mark_register) => {}
            "ct" if marks::is_copy(name, data, mark_register) => self.steps.push(Step::SaveMark),
            "meta" | "ct" | "payload" => self.steps.push(Step::Unsupported(format!("{name} set"))),
            "fib" | "rt" | "socket" | "xfrm" | "osf" | "hash" | "byteorder" => self.loaded = Loaded::Other,
            "bitwise" => self.mask(data),
            "cmp" => self.compare(data),
            "range" => {
                self.loaded = Loaded::Nothing;
                self.steps.push(Step::PerFlow);
            }
            "lookup" => self.look_up(data)?,
            "limit" | "quota" | "numgen" => {
                self.loaded = Loaded::Other;
                self.steps.push(Step::PerPacket(name.into()));
            }
            // Named objects: a counter, a quota or a limit.
            "objref" if data.number(1) == Some(1) => {}
            "objref" if matches!(data.number(1), Some(2 | 4)) => {
                self.steps.push(Step::PerPacket("a named quota or limit".into()));
            }
            "immediate" if data.number(1) != Some(0) => self.loaded = Loaded::Other,
            "immediate" => {
                let verdict = data.verdict(2, self.chain).map(Step::Verdict);
                self.steps.push(verdict.unwrap_or(Step::Unsupported("queue".into())));
            }
            "reject" => self.steps.push(Step::Verdict(Verdict::Drop)),
            "nat" | "masq" | "redir" => self.steps.push(Step::Verdict(Verdict::Accept)),
            "match" => self.steps.extend(xtables::of_match(&data.text(1), data.number(2), data.bytes(3))),
            "target" => self.steps.extend(xtables::of_target(&data.text(1), data.number(2), data.bytes(3))),
            _ => self.steps.push(Step::Unsupported(name.into())),
        }
        Ok(())
    }

    /// Decodes an expression that loads metadata (`NFT_META_*`), conntrack data (`NFT_CT_*`) or packet data into a register.
    fn load(&mut self, name: &str, data: Attributes<'_>) {
        const NETWORK_HEADER: u32 = 1;
        const TRANSPORT_HEADER: u32 = 2;

        let place = (data.number(3).unwrap_or(0), data.number(4).unwrap_or(0));
        let field = match (name, data.number(2).unwrap_or(u32::MAX), place) {
            ("meta", 15, _) => Ok(Some(Field::Family)),
            ("meta", 16, _) => Ok(Some(Field::Protocol)),
            ("meta", 0, _) => Err("meta length"),
            ("meta", 20 | 24, _) => Err("meta cpu or meta random"),
            ("meta", 30..=32, _) => Err("the time"),
            ("ct", 0, _) => Ok(Some(Field::State)),
            ("ct", 5 | 14..=16, _) => Err("conntrack counters"),
            ("payload", NETWORK_HEADER, (9, 1)) if self.chain.family == IPV4 => Ok(Some(Field::Protocol)),
            ("payload", NETWORK_HEADER, (6, 1)) if self.chain.family == IPV6 => Ok(Some(Field::Protocol)),
            ("payload", NETWORK_HEADER, (2 | 4, 2)) => Err("the packet length or ID"),
            ("payload", TRANSPORT_HEADER, (13, 1)) => Ok(Some(Field::TcpFlags)),
            ("payload", TRANSPORT_HEADER, (4.., _)) | ("payload", 3.., _) => Err("packet content"),
            _ => Ok(None),
        };

        self.loaded = match (field, self.loaded, data.number(1)) {
            (Ok(Some(field)), Loaded::Nothing, Some(register)) => {
                Loaded::Field { field, register, mask: u32::MAX }
            }
            // Consecutive loads form a concatenated key, which the analysis cannot evaluate.
            _ => Loaded::Other,
        };

        self.steps.extend((name == "ct").then_some(Step::Conntrack));
        let varying = if field == Ok(Some(Field::TcpFlags)) { Some(TCP_FLAGS) } else { field.err() };
        self.steps.extend(varying.map(|name| Step::PerPacket(name.into())));
    }

    /// Appends a comparison to the decoded rule. [`Decoder::load`] marks any read of the TCP flags as `Step::PerPacket`. If the
    /// comparison is a TCP flags test that the analysis can evaluate, that mark is removed.
    fn push_match(&mut self, step: Step) {
        if matches!(step, Step::Test { field: Field::TcpFlags, .. }) {
            self.steps.pop_if(|last| matches!(last, Step::PerPacket(name) if name == TCP_FLAGS));
        }
        self.steps.push(step);
    }

    /// Returns the field and mask loaded in the `source` register, if they are known, and clears the loaded value.
    fn take(&mut self, source: Option<u32>) -> Option<(Field, u32)> {
        match std::mem::replace(&mut self.loaded, Loaded::Nothing) {
            Loaded::Field { field, register, mask } if source == Some(register) => Some((field, mask)),
            _ => None,
        }
    }

    fn mask(&mut self, data: Attributes<'_>) {
        let destination = data.number(2);
        let mask = data.value(4);
        let xor = data.value(5);
        self.loaded = match (self.take(data.number(1)), destination, mask, xor) {
            (Some((field, earlier)), Some(register), Some(mask), Some(0)) => {
                Loaded::Field { field, register, mask: earlier & mask }
            }
            _ => Loaded::Other,
        };
    }

    fn compare(&mut self, data: Attributes<'_>) {
        const EQUAL: u32 = 0;
        const NOT_EQUAL: u32 = 1;
        let step = match (self.take(data.number(1)), data.number(2), data.value(3)) {
            (Some((field, mask)), Some(operator @ (EQUAL | NOT_EQUAL)), Some(value)) => {
                Step::Test { field, mask, values: vec![value], is_inverted: operator == NOT_EQUAL }
            }
            _ => Step::PerFlow,
        };
        self.push_match(step);
    }

    /// Decodes a lookup in a set, a map or a verdict map.
    fn look_up(&mut self, data: Attributes<'_>) -> io::Result<()> {
        const VERDICT_REGISTER: u32 = 0;

        let set = Name { name: data.text(1), ..self.chain.clone() };
        let flags = self.set_flags.get(&set).copied().unwrap_or(TIMEOUT_OR_DYNAMIC);
        if flags & TIMEOUT_OR_DYNAMIC != 0 {
            // The kernel does not announce elements that expire or that a rule adds.
            self.steps.push(Step::PerPacket(format!("the dynamic set {}", set.name)));
        }

        let key = self.take(data.number(2)).filter(|_| flags & (INTERVAL | TIMEOUT_OR_DYNAMIC) == 0);
        let step = match (data.number(3), key) {
            (Some(VERDICT_REGISTER), key) => {
                let field = key.filter(|(field, mask)| *mask == u32::MAX && *field != Field::TcpFlags);
                let entries = self.elements(&set)?.into_iter();
                let entries = entries.filter_map(|(key, verdict)| Some((key, verdict?)));
                Step::VerdictMap(field.map(|(field, _)| field), entries.collect())
            }
            (None, Some((field, mask))) => {
                let values = self.elements(&set)?.into_iter().map(|(key, _)| key).collect();
                Step::Test {
                    field,
                    mask,
                    values,
                    is_inverted: data.number(5).is_some_and(|flags| flags & 1 != 0),
                }
            }
            _ => Step::PerFlow,
        };

        // A catch-all element has no key, so a step that compares against known keys would miss it.
        self.push_match(match step {
            Step::Test { values, .. } if values.contains(&NO_KEY) => Step::PerFlow,
            Step::VerdictMap(_, entries) if entries.iter().any(|(key, _)| *key == NO_KEY) => {
                Step::VerdictMap(None, entries)
            }
            step => step,
        });
        Ok(())
    }

    /// Lists the keys of a set, with their verdicts if it is a verdict map.
    fn elements(&self, set: &Name) -> io::Result<Vec<(u32, Option<Verdict>)>> {
        const SET: u16 = 2;
        const ELEMENTS: u16 = 3;
        let text = |kind, text: &str| encode(kind, format!("{text}\0").as_bytes());
        let request = [vec![set.family, 0, 0, 0], text(TABLE, &set.table), text(SET, &set.name)].concat();
        let messages = dump(self.socket, GET_ELEMENTS, &request)?;
        let elements = messages.iter().flat_map(|message| Attributes::of_message(message).list(ELEMENTS));
        Ok(elements.map(|element| (element.value(1).unwrap_or(NO_KEY), element.verdict(2, set))).collect())
    }
}

/// Placeholder for a key that is missing or longer than a [`Field`].
const NO_KEY: u32 = u32::MAX;
