//! The part of the D-Bus wire protocol that a direct connection to systemd needs: method calls, replies and signals.
//!
//! See the D-Bus Specification, "Message Protocol". Both ends are on one host, so all messages use its byte order.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

const BYTE_ORDER: u8 = if cfg!(target_endian = "little") { b'l' } else { b'B' };
const VERSION: u8 = 1;

// Message types.
const METHOD_CALL: u8 = 1;
const METHOD_RETURN: u8 = 2;
const ERROR: u8 = 3;
const SIGNAL: u8 = 4;

// Header fields.
const PATH: u8 = 1;
const INTERFACE: u8 = 2;
const MEMBER: u8 = 3;
const SIGNATURE: u8 = 8;

/// Length of the fixed part of a D-Bus message header, in bytes. It includes the length prefix of the header field array.
const FIXED_HEADER_BYTES: usize = 16;
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// An authenticated connection with at most one call in progress.
pub(super) struct Connection {
    stream: BufReader<UnixStream>,
    serial: u32,
}

struct Message {
    kind: u8,
    member: String,
    body: Decoder,
}

impl Connection {
    pub(super) async fn open(stream: UnixStream) -> io::Result<Connection> {
        let mut stream = BufReader::new(stream);
        // Send no UID, since the UID differs inside a user namespace. The server reads it from the socket's credentials.
        stream.write_all(b"\0AUTH EXTERNAL\r\nDATA\r\nBEGIN\r\n").await?;
        for expected in ["DATA", "OK"] {
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            if !line.starts_with(expected) {
                return Err(io::Error::other(format!("authentication failed: {:?}", line.trim_end())));
            }
        }
        Ok(Connection { stream, serial: 0 })
    }

    /// Calls a method. The outer error is a failure of the connection, and the inner one is an error reply.
    pub(super) async fn call(
        &mut self,
        path: &str,
        interface: &str,
        method: &str,
        signature: &str,
        arguments: Encoder,
    ) -> io::Result<io::Result<Decoder>> {
        self.serial += 1;

        let mut message = Encoder(vec![BYTE_ORDER, METHOD_CALL, 0, VERSION]);
        message.u32(arguments.0.len() as u32);
        message.u32(self.serial);
        message.structs(|fields| {
            fields.header_field(PATH, "o").string(path);
            fields.header_field(INTERFACE, "s").string(interface);
            fields.header_field(MEMBER, "s").string(method);
            fields.header_field(SIGNATURE, "g").signature(signature);
        });
        message.align(8);
        message.0.extend(arguments.0);

        self.stream.write_all(&message.0).await?;
        loop {
            let mut reply = self.receive().await?;
            match reply.kind {
                METHOD_RETURN => return Ok(Ok(reply.body)),
                ERROR => return Ok(Err(io::Error::other(reply.body.string()?))),
                _ => {}
            }
        }
    }

    /// Reads a property and returns a decoder for its value, or `None` if there is no such object or property.
    pub(super) async fn property(
        &mut self,
        path: &str,
        interface: &str,
        name: &str,
    ) -> io::Result<Option<Decoder>> {
        let mut arguments = Encoder::default();
        arguments.string(interface);
        arguments.string(name);
        let reply = self.call(path, "org.freedesktop.DBus.Properties", "Get", "ss", arguments).await?;
        let Ok(mut value) = reply else { return Ok(None) };
        value.signature()?;
        Ok(Some(value))
    }

    /// Waits for a signal and returns its arguments. systemd sends all its signals on a direct connection, without a subscription.
    pub(super) async fn signal(&mut self, name: &str) -> io::Result<Decoder> {
        loop {
            let message = self.receive().await?;
            if message.kind == SIGNAL && message.member == name {
                return Ok(message.body);
            }
        }
    }

    async fn receive(&mut self) -> io::Result<Message> {
        let mut header = Decoder { bytes: vec![0; FIXED_HEADER_BYTES], at: 4 };
        self.stream.read_exact(&mut header.bytes).await?;

        let body_bytes = header.u32()? as usize;
        let _serial = header.u32()?;
        let field_bytes = header.u32()? as usize;
        if header.bytes[0] != BYTE_ORDER || body_bytes.max(field_bytes) > MESSAGE_BYTES_MAX {
            return Err(malformed());
        }

        let mut bytes = header.bytes;
        bytes.resize(FIXED_HEADER_BYTES + field_bytes.next_multiple_of(8) + body_bytes, 0);
        self.stream.read_exact(&mut bytes[FIXED_HEADER_BYTES..]).await?;

        let kind = bytes[1];
        let mut decoder = Decoder { bytes, at: FIXED_HEADER_BYTES - 4 };
        let mut member = String::new();
        decoder.structs(|field| {
            let code = field.take(1)?[0];
            match field.signature()?.as_str() {
                "s" if code == MEMBER => member = field.string()?,
                "s" | "o" => _ = field.string()?,
                "g" => _ = field.signature()?,
                "u" => _ = field.u32()?,
                _ => return Err(malformed()),
            }
            Ok(())
        })?;

        decoder.align(8);
        Ok(Message { kind, member, body: decoder })
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed D-Bus message")
}

/// Writes values, each padded to its alignment.
#[derive(Debug, Default)]
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    fn align(&mut self, alignment: usize) {
        self.0.resize(self.0.len().next_multiple_of(alignment), 0);
    }

    /// Writes a value of the type `u`, `i` or `b`.
    pub(super) fn u32(&mut self, value: u32) {
        self.align(4);
        self.0.extend(value.to_ne_bytes());
    }

    pub(super) fn u64(&mut self, value: u64) {
        self.align(8);
        self.0.extend(value.to_ne_bytes());
    }

    pub(super) fn string(&mut self, text: &str) {
        self.u32(text.len() as u32);
        self.0.extend(text.bytes().chain([0]));
    }

    fn signature(&mut self, text: &str) {
        self.0.push(text.len() as u8);
        self.0.extend(text.bytes().chain([0]));
    }

    /// Writes an array of strings or 32-bit numbers.
    pub(super) fn array(&mut self, elements: impl FnOnce(&mut Encoder)) {
        self.aligned_array(4, elements);
    }

    /// Writes an array of structs.
    pub(super) fn structs(&mut self, elements: impl FnOnce(&mut Encoder)) {
        self.aligned_array(8, elements);
    }

    fn aligned_array(&mut self, alignment: usize, elements: impl FnOnce(&mut Encoder)) {
        self.u32(0);
        let length_at = self.0.len() - 4;
        self.align(alignment);
        let start = self.0.len();
        elements(self);
        let length = (self.0.len() - start) as u32;
        self.0[length_at..length_at + 4].copy_from_slice(&length.to_ne_bytes());
    }

    pub(super) fn begin_struct(&mut self) -> &mut Encoder {
        self.align(8);
        self
    }

    /// Begins a D-Bus struct of type `(sv)`, which holds a name and a variant. The caller writes the variant's value.
    pub(super) fn entry(&mut self, name: &str, signature: &str) -> &mut Encoder {
        self.begin_struct().string(name);
        self.signature(signature);
        self
    }

    fn header_field(&mut self, code: u8, signature: &str) -> &mut Encoder {
        self.begin_struct().0.push(code);
        self.signature(signature);
        self
    }
}

/// Reads the values of a message in their order.
#[derive(Debug)]
pub(super) struct Decoder {
    bytes: Vec<u8>,
    at: usize,
}

impl Decoder {
    fn align(&mut self, alignment: usize) {
        self.at = self.at.next_multiple_of(alignment);
    }

    fn take(&mut self, count: usize) -> io::Result<&[u8]> {
        let taken = self.bytes.get(self.at..).and_then(|rest| rest.get(..count)).ok_or_else(malformed)?;
        self.at += count;
        Ok(taken)
    }

    pub(super) fn u32(&mut self) -> io::Result<u32> {
        self.align(4);
        Ok(u32::from_ne_bytes(self.take(4)?.try_into().expect("four bytes were taken")))
    }

    /// Reads a string or an object path.
    pub(super) fn string(&mut self) -> io::Result<String> {
        let length = self.u32()?;
        self.text(length as usize)
    }

    fn signature(&mut self) -> io::Result<String> {
        let length = self.take(1)?[0];
        self.text(length.into())
    }

    fn text(&mut self, length: usize) -> io::Result<String> {
        let text = String::from_utf8_lossy(self.take(length)?).into_owned();
        // The terminating NUL.
        self.take(1)?;
        Ok(text)
    }

    /// Reads an array of structs.
    pub(super) fn structs<T>(
        &mut self,
        mut element: impl FnMut(&mut Decoder) -> io::Result<T>,
    ) -> io::Result<Vec<T>> {
        let length = self.u32()? as usize;
        self.align(8);
        let end = self.at + length;
        let mut elements = Vec::new();
        while self.at < end {
            self.align(8);
            elements.push(element(self)?);
        }
        Ok(elements)
    }
}
