//! Error responses to the messages that the gateway neither answers nor forwards, so that their senders do not time out.

use domain::base::{Message, Rtype};

use super::HEADER_BYTES;
use super::question::{Code, IS_RESPONSE, KIND_BYTES, OPCODE, RECURSION_DESIRED, name_bytes};

/// Returns whether a message is a zone transfer, whose response has several messages, or is signed (RFC 8945, RFC 2931).
pub fn is_unsupported(message: &[u8]) -> bool {
    let Ok(message) = Message::from_octets(message) else { return false };
    if message.qtype().is_some_and(|kind| [Rtype::AXFR, Rtype::IXFR].contains(&kind)) {
        return true;
    }

    let Ok(additional) = message.additional() else { return false };
    additional.map_while(Result::ok).any(|record| [Rtype::TSIG, Rtype::SIG].contains(&record.rtype()))
}

/// Builds the error response to a message: NOTIMP for another operation than a query, FORMERR unless it has one valid question, and
/// otherwise REFUSED. The response is never longer than the message.
///
/// Returns `None` if the message has no header or is itself a response, because two servers would answer each other forever.
pub fn refusal(message: &[u8]) -> Option<Vec<u8>> {
    let (header, body) = message.split_first_chunk::<HEADER_BYTES>()?;
    let flags = header[2];
    if flags & IS_RESPONSE != 0 {
        return None;
    }

    let has_one_question = header[4..6] == [0, 1];
    let name = if has_one_question { name_bytes(body) } else { None };
    let question = name.and_then(|name| body.get(..name + KIND_BYTES));
    let code = if flags & OPCODE != 0 {
        Code::NOT_IMPLEMENTED
    } else if question.is_none() {
        Code::FORMAT_ERROR
    } else {
        Code::REFUSED
    };

    let mut response = vec![0; HEADER_BYTES];
    response[..2].copy_from_slice(&header[..2]);
    response[2] = IS_RESPONSE | flags & (OPCODE | RECURSION_DESIRED);
    response[3] = code.0;
    if let Some(question) = question {
        response[5] = 1;
        response.extend(question);
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AXFR: &[u8] = b"\xab\xcd\x01\x20\0\x01\0\0\0\0\0\0\x04test\0\0\xfc\0\x01";

    fn with(at: usize, byte: u8) -> Vec<u8> {
        let mut message = AXFR.to_vec();
        message[at] = byte;
        message
    }

    #[test]
    fn transfers_and_signed_queries_are_unsupported() {
        assert!(is_unsupported(AXFR) && is_unsupported(&with(19, 0xfb)));

        for (kind, is_signature) in [(250, true), (24, true), (41, false)] {
            let mut query = with(19, 1);
            assert!(!is_unsupported(&query));
            query[11] = 1;
            query.extend([0, 0, kind, 0, 255, 0, 0, 0, 0, 0, 0]);
            assert_eq!(is_unsupported(&query), is_signature, "{kind}");
        }
    }

    #[test]
    fn a_refusal_repeats_the_question_if_it_is_valid() {
        let refused = b"\xab\xcd\x81\x05\0\x01\0\0\0\0\0\0\x04test\0\0\xfc\0\x01";
        assert_eq!(refusal(&[AXFR, b"more"].concat()).unwrap(), refused);
        assert_eq!(refusal(&with(2, 0x28)).unwrap()[2..6], [0xa8, 4, 0, 1], "an update");

        let malformed = b"\xab\xcd\x81\x01\0\0\0\0\0\0\0\0";
        for message in [with(5, 0), with(5, 2), with(12, 0xc0), AXFR[..AXFR.len() - 1].to_vec()] {
            assert_eq!(refusal(&message).unwrap(), malformed);
        }
    }

    #[test]
    fn a_response_or_an_incomplete_header_gets_no_refusal() {
        assert_eq!(refusal(&refusal(AXFR).unwrap()), None);
        assert_eq!(refusal(&AXFR[..HEADER_BYTES - 1]), None);
    }
}
