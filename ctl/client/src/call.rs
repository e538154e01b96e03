//! Builds API requests.

use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use vswitch_proto::api::{BODY_BYTES_MAX, SNAPSHOT_BYTES_MAX};

use crate::error::Error;

const JSON: &str = "application/json";

/// All characters except the unreserved ones of RFC 3986 section 2.3.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Default time limit for a response. Long-running requests, such as stopping a container, override it.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum length of a path and its query, in bytes. This is the limit of [`hyper::Uri`].
const URI_BYTES_MAX: usize = 65_534;

/// A request to the daemon.
#[derive(Debug, Clone)]
pub struct Call {
    pub(crate) method: Method,
    pub(crate) uri: String,
    pub(crate) body: Bytes,
    pub(crate) content_type: &'static str,
    pub(crate) timeout: Option<Duration>,
    /// The idempotency key. The daemon applies requests with the same key only once.
    pub(crate) key: Option<String>,
    pub(crate) last_event_id: Option<u64>,
}

impl Call {
    fn new(method: Method, segments: &[&str]) -> Call {
        let mut uri = String::from("/v1");
        for segment in segments {
            uri.push('/');
            uri.extend(utf8_percent_encode(segment, ESCAPED));
        }

        let key = (method != Method::GET).then(|| format!("{:032x}", rand::random::<u128>()));
        Call {
            method,
            uri,
            body: Bytes::new(),
            content_type: JSON,
            timeout: Some(ANSWER_TIMEOUT),
            key,
            last_event_id: None,
        }
    }

    /// Creates a `GET` request for a path below `/v1`. The path segments are percent-encoded automatically.
    pub fn get(segments: &[&str]) -> Call {
        Call::new(Method::GET, segments)
    }

    /// Creates a `POST` request. The path is given as for [`Call::get`].
    pub fn post(segments: &[&str]) -> Call {
        Call::new(Method::POST, segments)
    }

    /// Creates a `PUT` request. The path is given as for [`Call::get`].
    pub fn put(segments: &[&str]) -> Call {
        Call::new(Method::PUT, segments)
    }

    /// Creates a `DELETE` request. The path is given as for [`Call::get`].
    pub fn delete(segments: &[&str]) -> Call {
        Call::new(Method::DELETE, segments)
    }

    /// Adds a query parameter. The value is percent-encoded automatically.
    #[must_use]
    pub fn query(mut self, key: &str, value: &str) -> Call {
        self.uri.push(if self.uri.contains('?') { '&' } else { '?' });
        self.uri.push_str(key);
        self.uri.push('=');
        self.uri.extend(utf8_percent_encode(value, ESCAPED));
        self
    }

    /// Adds the initial size of the container's terminal, in rows and columns.
    #[must_use]
    pub fn terminal(self, size: Option<(u16, u16)>) -> Call {
        match size {
            Some((rows, columns)) => {
                self.query("rows", &rows.to_string()).query("columns", &columns.to_string())
            }
            None => self,
        }
    }

    /// Sets a JSON body.
    #[must_use]
    pub fn body<T: Serialize>(mut self, body: &T) -> Call {
        self.body = serde_json::to_vec(body).expect("requests of the API are JSON").into();
        self
    }

    /// Sets a body that is not JSON.
    #[must_use]
    pub fn bytes(mut self, bytes: Vec<u8>) -> Call {
        (self.body, self.content_type) = (bytes.into(), "application/octet-stream");
        self
    }

    /// Checks that the request does not exceed the daemon's size limits.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let body_bytes_max = if self.content_type == JSON { BODY_BYTES_MAX } else { SNAPSHOT_BYTES_MAX };
        for (part, bytes, bytes_max, remedy) in [
            ("the path", self.uri.len(), URI_BYTES_MAX, "use shorter names"),
            (
                "the body",
                self.body.len(),
                body_bytes_max,
                "use a shorter command, or fewer variables and labels",
            ),
        ] {
            if bytes > bytes_max {
                return Err(Error::TooLong { part, bytes, bytes_max, remedy });
            }
        }
        Ok(())
    }

    /// Sets the time limit for the response, which is [`ANSWER_TIMEOUT`] by default. Use `None` for requests that can block for
    /// as long as a container runs.
    #[must_use]
    pub fn timeout(mut self, timeout: Option<Duration>) -> Call {
        self.timeout = timeout;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_segment() {
        let call = Call::get(&["networks", "a/../b?c#d é%"]).query("x", "1&y=2").query("z", "");
        assert_eq!(call.uri, "/v1/networks/a%2F..%2Fb%3Fc%23d%20%C3%A9%25?x=1%26y%3D2&z=");
    }

    #[test]
    fn a_call_that_is_too_long_is_refused_with_its_limit() {
        let refused = |call: Call| call.check().map_err(|error| error.to_string());
        assert_eq!(refused(Call::post(&[&"a".repeat(60_000)]).body(&"x".repeat(1_000_000))), Ok(()));
        let error = refused(Call::get(&[&"a".repeat(100_000)])).unwrap_err();
        assert!(error.starts_with("the path of the request has 100004 bytes, the limit is 65534"), "{error}");
        let error = refused(Call::post(&[]).body(&"x".repeat(2 << 20))).unwrap_err();
        assert!(error.contains("2097154 bytes, the limit is 1048576; use a shorter command"), "{error}");
        assert_eq!(refused(Call::post(&[]).bytes(vec![0; 2 << 20])), Ok(()));
    }

    #[test]
    fn changes_have_an_idempotency_key() {
        assert_eq!(Call::get(&["networks"]).key, None);
        let [a, b] = [Call::post(&["x"]).key.unwrap(), Call::delete(&["x"]).key.unwrap()];
        assert!(a != b && a.len() == 32 && a.bytes().all(|c| c.is_ascii_hexdigit()));
    }
}
