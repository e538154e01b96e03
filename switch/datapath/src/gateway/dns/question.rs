//! DNS queries for external names, normalized for forwarding to upstream servers.

use std::ops::Range;

use super::{EDNS_BYTES_MAX, HEADER_BYTES, PLAIN_BYTES_MAX, Transport};

/// Maximum length of a DNS name (RFC 1035 section 2.3.4).
const NAME_BYTES_MAX: usize = 255;
const LABEL_BYTES_MAX: u8 = 63;
/// Length of the type and class fields that follow the name.
pub(super) const KIND_BYTES: usize = 4;

/// Masks for the header flags that are copied from the client: RD in the first byte, and AD and CD in the second.
const CLIENT_FLAGS: [u8; 2] = [0x01, 0x30];
pub(super) const IS_RESPONSE: u8 = 0x80;
pub(super) const OPCODE: u8 = 0x78;
const IS_AUTHORITATIVE: u8 = 0x04;
const IS_TRUNCATED: u8 = 0x02;
pub(super) const RECURSION_DESIRED: u8 = 0x01;
const RECURSION_AVAILABLE: u8 = 0x80;
const CHECKING_DISABLED: u8 = 0x10;
const CODE: u8 = 0x0f;

/// A normalized DNS query, with a zero ID and a lowercase name, so that equal queries from different clients compare equal.
///
/// The rest is kept as the client sent it, including EDNS options, which a forwarder must not change (RFC 6891 section 6.2.6).
/// Only the EDNS payload size is clamped to what the gateway sends in one packet.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Question {
    message: Box<[u8]>,
    name_bytes: usize,
}

/// The client-specific parts of a query, which are restored in the response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asker {
    id: [u8; 2],
    /// The name with the client's original capitalization.
    name: Box<[u8]>,
    /// Whether the name is a container alias, so that it exists even if upstream servers return NXDOMAIN.
    is_alias: bool,
}

/// A DNS response code (RFC 1035 section 4.1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Code(pub(super) u8);

impl Code {
    pub(super) const NO_ERROR: Code = Code(0);
    pub(super) const FORMAT_ERROR: Code = Code(1);
    pub(super) const SERVER_FAILURE: Code = Code(2);
    pub(super) const NO_SUCH_NAME: Code = Code(3);
    pub(super) const NOT_IMPLEMENTED: Code = Code(4);
    pub(super) const REFUSED: Code = Code(5);

    pub(super) fn of(response: &[u8]) -> Code {
        Code(response.get(3).map_or(Code::SERVER_FAILURE.0, |flags| flags & CODE))
    }
}

impl Question {
    /// Parses a query with one question and an optional OPT record. Returns `None` for any other message, including oversized
    /// queries and signed queries, whose ID cannot be changed.
    pub fn parse(query: &[u8]) -> Option<(Question, Asker)> {
        if query.len() > super::EDNS_BYTES_MAX {
            return None;
        }

        let mut message: Box<[u8]> = query.into();
        let header = message.first_chunk_mut::<HEADER_BYTES>()?;
        let id = [header[0], header[1]];
        header[..2].fill(0);

        let [_, _, flags @ .., 0, 1, 0, 0, 0, 0, 0, records] = header else { return None };
        if flags[0] & (IS_RESPONSE | OPCODE) != 0 || *records > 1 {
            return None;
        }
        flags.iter_mut().zip(CLIENT_FLAGS).for_each(|(flag, allowed)| *flag &= allowed);
        let has_edns = *records == 1;

        let name_bytes = name_bytes(&message[HEADER_BYTES..])?;
        let (question, rest) = message.split_at_mut_checked(HEADER_BYTES + name_bytes + KIND_BYTES)?;
        if has_edns {
            limit_response(rest)?;
        } else if !rest.is_empty() {
            return None;
        }

        let name = &mut question[HEADER_BYTES..HEADER_BYTES + name_bytes];
        let asker = Asker { id, name: (&*name).into(), is_alias: false };
        // Lowercasing leaves the label length bytes intact, because their values are lower than those of ASCII letters.
        name.make_ascii_lowercase();
        Some((Question { message, name_bytes }, asker))
    }

    pub fn to_server(&self, id: u16) -> Vec<u8> {
        let mut query = self.message.to_vec();
        query[..2].copy_from_slice(&id.to_be_bytes());
        query
    }

    pub fn is_answered_by(&self, id: u16, message: &[u8]) -> bool {
        let name = self.name();
        let kind = self.kind();
        let is_response = message.starts_with(&id.to_be_bytes())
            && message.get(2).is_some_and(|flags| flags & (IS_RESPONSE | OPCODE) == IS_RESPONSE)
            && message.get(4..6) == Some(&[0, 1]);
        is_response
            && message.get(name.clone()).is_some_and(|told| told.eq_ignore_ascii_case(&self.message[name]))
            && message.get(kind.clone()) == Some(&self.message[kind])
    }

    pub(super) fn empty_response(&self, code: Code) -> Vec<u8> {
        let mut response = self.message[..self.end()].to_vec();
        response[2] |= IS_RESPONSE;
        response[3] = response[3] & CHECKING_DISABLED | RECURSION_AVAILABLE | code.0;
        response[HEADER_BYTES - 1] = 0;
        response
    }

    /// Builds a SERVFAIL response.
    pub fn failure(&self) -> Vec<u8> {
        self.empty_response(Code::SERVER_FAILURE)
    }

    /// Returns the maximum size of a UDP response that this query allows.
    fn bytes_max(&self) -> usize {
        let size = self.message.get(self.end() + 3..self.end() + 5);
        size.map_or(PLAIN_BYTES_MAX, |size| usize::from(u16::from_be_bytes([size[0], size[1]])))
    }

    /// Returns whether the query has EDNS options, which may affect the response.
    pub(super) fn has_options(&self) -> bool {
        self.message.len() > self.end() + super::OPT_BYTES
    }

    pub(super) fn rtype(&self) -> u16 {
        let at = self.kind().start;
        u16::from_be_bytes([self.message[at], self.message[at + 1]])
    }

    /// Returns the offset at which the question section ends, in both the query and its responses.
    pub(super) fn end(&self) -> usize {
        self.kind().end
    }

    fn name(&self) -> Range<usize> {
        HEADER_BYTES..HEADER_BYTES + self.name_bytes
    }

    fn kind(&self) -> Range<usize> {
        let begin = HEADER_BYTES + self.name_bytes;
        begin..begin + KIND_BYTES
    }
}

impl Asker {
    /// Marks the query as being for a container alias. An upstream NXDOMAIN is then changed to an empty NOERROR response, because
    /// the client could otherwise conclude that the name has no addresses either (RFC 8020).
    pub fn of_alias(self) -> Asker {
        Asker { is_alias: true, ..self }
    }

    /// Adapts a response to `question` for this client. A UDP response that exceeds the client's size limit is replaced by an
    /// empty, truncated response, so that the client retries over TCP.
    pub fn address(&self, question: &Question, mut response: Vec<u8>, transport: Transport) -> Vec<u8> {
        if transport == Transport::Udp && response.len() > question.bytes_max() {
            response = question.empty_response(Code::NO_ERROR);
            response[2] |= IS_TRUNCATED;
        }

        if self.is_alias && is_denial(&response) {
            response[3] = response[3] & !CODE | Code::NO_ERROR.0;
        }

        response[..2].copy_from_slice(&self.id);
        response[question.name()].copy_from_slice(&self.name);
        response
    }
}

/// Returns whether a response is a failure, so that the next server should be tried. As in C libraries, this includes an empty
/// response from a server that is neither authoritative nor recursive (`send_dg` in glibc).
pub fn is_failure(response: &[u8]) -> bool {
    match Code::of(response) {
        Code::NO_ERROR => {
            let is_empty = response.get(6..8) == Some(&[0, 0]) && response.get(10..12) == Some(&[0, 0]);
            is_empty
                && !has_flag(response, 2, IS_AUTHORITATIVE | IS_TRUNCATED)
                && !has_flag(response, 3, RECURSION_AVAILABLE)
        }
        code => code != Code::NO_SUCH_NAME,
    }
}

fn is_denial(response: &[u8]) -> bool {
    Code::of(response) == Code::NO_SUCH_NAME
}

pub fn is_truncated(response: &[u8]) -> bool {
    has_flag(response, 2, IS_TRUNCATED)
}

/// Returns whether any flag in `mask` is set in the header byte at the offset `at`.
#[inline]
fn has_flag(message: &[u8], at: usize, mask: u8) -> bool {
    message.get(at).is_some_and(|flags| flags & mask != 0)
}

/// Returns the length of the uncompressed DNS name at the start of `from`.
pub(super) fn name_bytes(from: &[u8]) -> Option<usize> {
    let mut at = 0;
    loop {
        match *from.get(at)? {
            0 if at < NAME_BYTES_MAX => return Some(at + 1),
            length @ 1..=LABEL_BYTES_MAX => at += 1 + usize::from(length),
            _ => return None,
        }
    }
}

/// Clamps the UDP payload size in an OPT record. Returns `None` unless `record` is exactly one OPT record.
fn limit_response(record: &mut [u8]) -> Option<()> {
    let (fixed, options) = record.split_first_chunk_mut::<{ super::OPT_BYTES }>()?;
    // The fields are the root name, the type, the payload size, the extended code with version and flags, and the length of the
    // options.
    let [0, 0, 41, size @ .., _, _, _, _, high, low] = fixed else { return None };
    let asked = usize::from(u16::from_be_bytes(*size));
    *size = (asked.clamp(PLAIN_BYTES_MAX, EDNS_BYTES_MAX) as u16).to_be_bytes();

    let options_bytes = usize::from(u16::from_be_bytes([*high, *low]));
    if options.len() == options_bytes { Some(()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &[u8] = b"\xab\xcd\x01\x20\0\x01\0\0\0\0\0\0\x03wWw\x07Example\0\0\x41\0\x01";

    /// Appends an OPT record with the given payload size, the DO flag and the given options to a query.
    fn with_edns(query: &[u8], size: u16, options: &[u8]) -> Vec<u8> {
        let mut query = query.to_vec();
        query[11] = 1;
        query.extend([0, 0, 41]);
        query.extend(size.to_be_bytes());
        query.extend([0, 0, 0x80, 0]);
        query.extend((options.len() as u16).to_be_bytes());
        query.extend(options);
        query
    }

    #[test]
    fn clients_that_ask_for_the_same_thing_have_the_same_question() {
        let (question, asker) = Question::parse(PLAIN).unwrap();
        assert_eq!(
            question.to_server(0x1234),
            b"\x12\x34\x01\x20\0\x01\0\0\0\0\0\0\x03www\x07example\0\0\x41\0\x01"
        );
        let mut other = PLAIN.to_vec();
        (other[0], other[13]) = (7, b'W');
        assert_eq!(Question::parse(&other).unwrap().0, question);
        assert_ne!(Question::parse(&other).unwrap().1, asker);
        for (at, value) in [(2, 0), (3, 0x10), (PLAIN.len() - 3, 0x61), (14, b'x')] {
            let mut other = PLAIN.to_vec();
            other[at] = value;
            assert_ne!(Question::parse(&other).unwrap().0, question, "{at}");
        }
    }

    #[test]
    fn edns_is_passed_on_but_for_the_size() {
        for (asked, sent) in [(100, 512), (800, 800), (65_535, 1232)] {
            let (question, _) = Question::parse(&with_edns(PLAIN, asked, b"\0\x0a\0\x02ab")).unwrap();
            assert!(question.has_options());
            let expected = with_edns(PLAIN, sent, b"\0\x0a\0\x02ab");
            assert_eq!(question.to_server(0)[question.end()..], expected[question.end()..]);
            assert_eq!(question.bytes_max(), usize::from(sent));
        }
        assert!(!Question::parse(&with_edns(PLAIN, 800, b"")).unwrap().0.has_options());
    }

    #[test]
    fn other_messages_are_not_forwarded() {
        let edns = with_edns(PLAIN, 800, b"ab");
        for query in [PLAIN, &edns] {
            (0..query.len()).for_each(|length| assert_eq!(Question::parse(&query[..length]), None));
            assert_eq!(Question::parse(&[query, &[0]].concat()), None, "a byte too many");
        }
        for (at, value) in [(2, 0x81), (2, 0x28), (5, 2), (7, 1), (9, 1), (11, 2), (12, 0xc0), (12, 64)] {
            let mut other = PLAIN.to_vec();
            other[at] = value;
            assert_eq!(Question::parse(&other), None, "{at}: {value}");
        }
        let name = b"\x3fxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx".repeat(4);
        let long = [&PLAIN[..12], &name, b"\0\0\x01\0\x01"].concat();
        assert_eq!(Question::parse(&long), None);
    }

    #[test]
    fn failures_are_those_that_make_a_c_library_ask_the_next_server() {
        let response = |flags: [u8; 2], counts: [u8; 3]| {
            let [answers, authorities, others] = counts;
            [&[0, 7], &flags[..], &[0, 1, 0, answers, 0, authorities, 0, others]].concat()
        };
        for flags in [[0x81, 0x82], [0x81, 0x85], [0x81, 0x84], [0x81, 0x00]] {
            assert!(is_failure(&response(flags, [0, 1, 0])), "{flags:x?}");
        }
        for (flags, counts) in [
            ([0x81, 0x83], [0, 0, 0]),
            ([0x81, 0x80], [0, 0, 0]),
            ([0x85, 0x00], [0, 0, 0]),
            ([0x83, 0x00], [0, 0, 0]),
            ([0x81, 0x00], [1, 0, 0]),
            ([0x81, 0x00], [0, 0, 1]),
        ] {
            assert!(!is_failure(&response(flags, counts)), "{flags:x?}, {counts:?}");
        }
    }

    #[test]
    fn responses_fit_their_question() {
        let (question, asker) = Question::parse(PLAIN).unwrap();
        let mut response = question.to_server(7);
        assert!(!question.is_answered_by(7, &response), "a query");
        response[2] |= 0x80;
        response[14] = b'W';
        response.extend(b"anything");
        assert!(question.is_answered_by(7, &response));
        assert!(!question.is_answered_by(8, &response));
        let end = question.end();
        (0..end).for_each(|length| assert!(!question.is_answered_by(7, &response[..length])));
        for (at, value) in [(2, 0xa9), (5, 0), (14, b'x'), (end - 3, 0x61)] {
            let mut other = response.clone();
            other[at] = value;
            assert!(!question.is_answered_by(7, &other), "{at}");
        }
        let told = asker.address(&question, response.clone(), Transport::Udp);
        assert_eq!((&told[..2], &told[12..end]), (&PLAIN[..2], &PLAIN[12..]));
        assert!(told.ends_with(b"anything"));

        response.resize(513, 0);
        assert_eq!(asker.address(&question, response.clone(), Transport::Tcp).len(), 513);
        let truncated = asker.address(&question, response, Transport::Udp);
        assert_eq!(truncated, b"\xab\xcd\x83\x80\0\x01\0\0\0\0\0\0\x03wWw\x07Example\0\0\x41\0\x01");
        let denial = || question.empty_response(Code::NO_SUCH_NAME);
        assert_eq!(asker.address(&question, denial(), Transport::Udp)[3], 0x83);
        assert_eq!(asker.clone().of_alias().address(&question, denial(), Transport::Udp)[3], 0x80);
        let failure = asker.address(&question, question.failure(), Transport::Udp);
        assert_eq!(failure, b"\xab\xcd\x81\x82\0\x01\0\0\0\0\0\0\x03wWw\x07Example\0\0\x41\0\x01");
    }
}
