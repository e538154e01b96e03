//! Caches the responses of upstream DNS servers for their TTL.
//!
//! # Limits
//! The cache has two generations. When the young generation is full, it replaces the old one. A cache hit moves the response to
//! the young generation, so responses that are in use are not evicted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use domain::base::ParsedName;
use domain::dep::octseq::Parser;
use foldhash::fast::RandomState;

use super::Transport;
use super::lookup::Servers;
use super::question::{Question, is_failure, is_truncated};

const GENERATION_BYTES: usize = 1 << 20;
/// Approximate memory overhead of an entry, in addition to its question and response.
const ENTRY_BYTES: usize = 200;
/// Maximum size of a cached response. Larger responses are rare and would evict many others.
const RESPONSE_BYTES_MAX: usize = 4096;
/// Maximum time to cache a response, in seconds, regardless of its TTL.
const AGE_MAX: u32 = 3600;

/// How long a failure is cached, which is the minimum that RFC 9520 section 3.2 allows. C libraries retry a failed query
/// immediately, and would otherwise wait for the unresponsive servers again.
const FAILURE: Duration = Duration::from_secs(1);

const SOA: u16 = 6;
const OPT: u16 = 41;
const ANY: u16 = 255;

/// Cache key of a response: the question, the upstream servers and the transport.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct QuestionKey {
    pub question: Question,
    pub servers: Arc<Servers>,
    pub transport: Transport,
}

#[derive(Debug, Default)]
pub struct Cache {
    young: Generation,
    old: Generation,
    young_bytes: usize,
}

type Generation = HashMap<Arc<QuestionKey>, CachedResponse, RandomState>;

#[derive(Debug)]
struct CachedResponse {
    response: Box<[u8]>,
    /// Offsets of the TTL fields in the response.
    ttls: Box<[u16]>,
    at: Instant,
    expires: Instant,
}

impl Cache {
    /// Returns an unexpired response, with its TTLs reduced by the time spent in the cache.
    pub fn get(&mut self, key: &QuestionKey, now: Instant) -> Option<Vec<u8>> {
        if let Some((key, entry)) = self.old.remove_entry(key) {
            self.insert(key, entry);
        }

        let entry = self.young.get(key).filter(|entry| entry.expires > now)?;
        let age = now.saturating_duration_since(entry.at).as_secs() as u32;
        let mut response = entry.response.to_vec();
        for at in &entry.ttls {
            if let Some(ttl) = response[usize::from(*at)..].first_chunk_mut::<4>() {
                *ttl = u32::from_be_bytes(*ttl).saturating_sub(age).to_be_bytes();
            }
        }
        Some(response)
    }

    /// Caches a response, unless it is too large, specific to one client, or has no positive TTL.
    pub fn put(&mut self, key: Arc<QuestionKey>, response: &[u8], now: Instant) {
        if key.question.has_options() || response.len() > RESPONSE_BYTES_MAX {
            return;
        }

        let Some((seconds, ttls)) = lifetime(&key.question, response) else { return };
        if seconds == 0 {
            return;
        }

        let expires = now + Duration::from_secs(seconds.min(AGE_MAX).into());
        self.insert(key, CachedResponse { response: response.into(), ttls: ttls.into(), at: now, expires });
    }

    /// Caches the failure response for a question that no server could answer.
    pub fn put_failure(&mut self, key: Arc<QuestionKey>, response: &[u8], now: Instant) {
        self.insert(
            key,
            CachedResponse { response: response.into(), ttls: [].into(), at: now, expires: now + FAILURE },
        );
    }

    fn insert(&mut self, key: Arc<QuestionKey>, entry: CachedResponse) {
        let bytes = ENTRY_BYTES + key.question.end() + entry.response.len();
        if self.young_bytes + bytes > GENERATION_BYTES {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += bytes;
        self.young.insert(key, entry);
    }
}

/// Returns how many seconds a response may be cached, and the offsets of its TTL fields. Returns `None` if the response is not a
/// final answer or has no lifetime. A negative response takes its lifetime from the zone's SOA record (RFC 2308 section 5).
fn lifetime(question: &Question, response: &[u8]) -> Option<(u32, Vec<u16>)> {
    if is_truncated(response) || is_failure(response) {
        return None;
    }

    let count = |at: usize| Some(u16::from_be_bytes([*response.get(at)?, *response.get(at + 1)?]));
    let answers = count(6)?;
    let authorities = count(8)?;
    let others = count(10)?;

    let mut parser = Parser::from_ref(response);
    parser.advance(question.end()).ok()?;

    let mut seconds = u32::MAX;
    let mut ttls = Vec::new();
    let mut is_final = false;
    for index in 0..u32::from(answers) + u32::from(authorities) + u32::from(others) {
        ParsedName::skip(&mut parser).ok()?;
        let rtype = parser.parse_u16_be().ok()?;
        let _class = parser.parse_u16_be().ok()?;
        let ttl_at = parser.pos();
        // A value with its highest bit set counts as zero (RFC 2181 section 8).
        let ttl = i32::from_be_bytes(*response.get(ttl_at..)?.first_chunk()?).max(0) as u32;
        parser.advance(4).ok()?;
        let data_bytes = usize::from(parser.parse_u16_be().ok()?);
        let data = parser.peek(data_bytes).ok()?;

        let is_answer = index < answers.into();
        if rtype == OPT {
            // EDNS options are specific to one client, so a response with options is not cached.
            if data_bytes != 0 {
                return None;
            }
        } else {
            ttls.push(u16::try_from(ttl_at).ok()?);
            seconds = seconds.min(ttl);
            is_final |= is_answer && [rtype, ANY].contains(&question.rtype());
        }
        if rtype == SOA && !is_answer {
            seconds = seconds.min(u32::from_be_bytes(*data.last_chunk()?));
            is_final = true;
        }

        parser.advance(data_bytes).ok()?;
    }

    if is_final { Some((seconds, ttls)) } else { None }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some instant to begin with")]
mod tests {
    use std::slice::from_ref;

    use super::*;

    const QUERY: &[u8] = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03www\x07example\0\0\x01\0\x01";
    const A: u16 = 1;
    const CNAME: u16 = 5;

    fn key(query: &[u8]) -> QuestionKey {
        let question = Question::parse(query).unwrap().0;
        QuestionKey {
            question,
            servers: Arc::new(vec![([192, 0, 2, 53], 53).into()].into()),
            transport: Transport::Udp,
        }
    }

    fn record(rtype: u16, ttl: u32, data: &[u8]) -> Vec<u8> {
        let mut record = vec![0xc0, 12];
        record.extend(rtype.to_be_bytes());
        record.extend([0, 1]);
        record.extend(ttl.to_be_bytes());
        record.extend((data.len() as u16).to_be_bytes());
        record.extend(data);
        record
    }

    fn soa(ttl: u32, minimum: u32) -> Vec<u8> {
        record(SOA, ttl, &[&[0, 0][..], &[7; 16], &minimum.to_be_bytes()].concat())
    }

    fn response(code: u8, sections: [&[Vec<u8>]; 3]) -> Vec<u8> {
        let mut response = QUERY.to_vec();
        (response[2], response[3]) = (0x81, 0x80 | code);
        for (at, records) in [7, 9, 11].into_iter().zip(sections) {
            response[at] = records.len() as u8;
            response.extend(records.concat());
        }
        response
    }

    /// Returns the last second at which a response is still in the cache, found by probing.
    fn kept(response: &[u8]) -> Option<u64> {
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.put(key(QUERY).into(), response, now);
        (0..10_000).take_while(|age| cache.get(&key(QUERY), now + Duration::from_secs(*age)).is_some()).last()
    }

    #[test]
    fn response_expires_with_its_shortest_ttl() {
        let long = record(A, 300, &[192, 0, 2, 1]);
        let short = record(A, 60, &[192, 0, 2, 2]);
        let told = response(0, [&[long.clone(), short], &[], &[]]);
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.put(key(QUERY).into(), &told, now);
        assert_eq!(cache.get(&key(QUERY), now), Some(told.clone()));
        let later = cache.get(&key(QUERY), now + Duration::from_secs(59)).unwrap();
        let expected = [record(A, 241, &[192, 0, 2, 1]), record(A, 1, &[192, 0, 2, 2])];
        assert_eq!(later, response(0, [&expected, &[], &[]]));
        assert_eq!(cache.get(&key(QUERY), now + Duration::from_secs(60)), None);
        assert_eq!(
            cache.get(&QuestionKey { servers: Arc::default(), ..key(QUERY) }, now),
            None,
            "others were asked"
        );
        let servers = Servers { epoch: 1, ..Servers::clone(&key(QUERY).servers) };
        assert_eq!(
            cache.get(&QuestionKey { servers: servers.into(), ..key(QUERY) }, now),
            None,
            "they may know others"
        );
        assert_eq!(kept(&response(0, [&[record(A, 99_999, &[0; 4])], &[], &[]])), Some(3599));
        assert_eq!(kept(&response(0, [&[record(A, 0x8000_0001, &[0; 4])], &[], &[]])), None);
    }

    #[test]
    fn denial_expires_with_the_zones_soa() {
        for code in [0, 3] {
            assert_eq!(kept(&response(code, [&[], &[soa(300, 20)], &[]])), Some(19));
            assert_eq!(kept(&response(code, [&[], &[soa(10, 20)], &[]])), Some(9));
            assert_eq!(kept(&response(code, [&[], &[], &[]])), None, "it does not say");
        }
        let alias = record(CNAME, 40, &[0xc0, 16]);
        assert_eq!(kept(&response(0, [from_ref(&alias), &[], &[]])), None, "the end of the chain is missing");
        assert_eq!(kept(&response(0, [from_ref(&alias), &[soa(300, 20)], &[]])), Some(19));
        assert_eq!(kept(&response(0, [&[alias, record(A, 30, &[0; 4])], &[], &[]])), Some(29));
    }

    #[test]
    fn failures_are_kept_for_a_second() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let failure = key(QUERY).question.failure();
        cache.put_failure(key(QUERY).into(), &failure, now);
        assert_eq!(cache.get(&key(QUERY), now + FAILURE / 2), Some(failure));
        assert_eq!(cache.get(&key(QUERY), now + FAILURE), None);
    }

    #[test]
    fn responses_for_one_client_are_not_kept() {
        let records = [record(A, 60, &[0; 4])];
        let opt = |data: &[u8]| [&[0, 0, 41, 4, 0xd0, 0, 0, 0x80, 0, 0, data.len() as u8][..], data].concat();
        let good = response(0, [&records, &[], &[opt(&[])]]);
        assert_eq!(kept(&good), Some(59), "flags are not a time");
        assert_eq!(kept(&response(0, [&records, &[], &[opt(b"cookie")]])), None);
        assert_eq!(kept(&response(2, [&records, &[], &[]])), None, "a failure");
        let mut truncated = good.clone();
        truncated[2] |= 2;
        assert_eq!(kept(&truncated), None);
        (0..good.len()).for_each(|length| assert_eq!(kept(&good[..length]), None, "{length}"));

        let asked = [QUERY, &opt(b"12")].concat();
        let with_options = [&asked[..11], &[1], &asked[12..]].concat();
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.put(key(&with_options).into(), &good, now);
        assert_eq!(cache.get(&key(&with_options), now), None);
    }

    #[test]
    fn full_cache_evicts_unused_responses() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let told = response(0, [&[record(A, 60, &[0; 4]), record(16, 60, &[b'x'; 800])], &[], &[]]);
        let numbered = |n: u32| {
            let mut query = QUERY.to_vec();
            let letters = [n, n / 26, n / 676, n / 17_576].map(|digit| b'a' + (digit % 26) as u8);
            query[17..21].copy_from_slice(&letters);
            key(&query)
        };
        let used = numbered(400_000);
        cache.put(used.clone().into(), &told, now);
        for n in 0..10_000 {
            cache.put(numbered(n).into(), &told, now);
            assert!(cache.get(&used, now).is_some(), "{n}");
        }
        let bytes: usize = [&cache.young, &cache.old]
            .into_iter()
            .flat_map(HashMap::values)
            .map(|entry| entry.response.len())
            .sum();
        assert!((GENERATION_BYTES / 2..2 * GENERATION_BYTES).contains(&bytes), "{bytes}");
    }
}
