//! The connection to another host of a lab. It uses the user's own ssh to run `vswitchctl lab part -` on that host.

use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use vswitch_cli::failure::{FAILED, Failure, UNREACHABLE, USAGE, complain};
use vswitch_cli::interrupt::{Stop, interrupted, stopped};
use vswitch_lab::HostName;
use vswitch_proto::id::Name;
use vswitch_proto::text;

use crate::about;
use crate::json_lines::{line, receive};
use crate::protocol::{Hello, OLDEST_REVISION, Request, Response, VERSION};

/// Environment variable that overrides the `ssh` command. Its value is split into words as a shell would.
const SSH: &str = "VSWITCH_SSH";

/// Options that make ssh detect an unresponsive host. They also disable password prompts, because several hosts cannot prompt on
/// one terminal.
const OPTIONS: [&str; 6] = ["-o", "BatchMode=yes", "-o", "ConnectTimeout=4", "-o", "ServerAliveInterval=5"];

/// How long to wait for a host before printing a warning.
const SILENCE: Duration = Duration::from_secs(5);

/// How long to wait for an unresponsive host before giving up.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the last messages of a host after ssh has exited. A child of ssh may keep their pipe open.
const LAST_MESSAGES: Duration = Duration::from_secs(1);

/// Interval between keepalive lines to another host.
const ALIVE: Duration = Duration::from_secs(5);

/// Exit code of ssh when ssh itself fails.
const SSH_FAILED: i32 = 255;
/// Exit code of ssh when the remote shell does not find the command.
const NO_COMMAND: i32 = 127;

/// Maximum length of a relayed line of error output, in bytes. Longer lines are split.
const LINE_BYTES_MAX: u64 = 4096;

/// Shell script that runs its arguments with SIGINT, SIGHUP and SIGTERM ignored. ssh must survive an interrupt, because the
/// remote changes are rolled back over the same connection.
const SHIELD: &str = "trap '' INT HUP TERM; exec \"$@\"";

/// Builds the ssh command line that runs `command` on a host. Each word of `command` must be safe for any remote shell.
fn words(host: &HostName, flags: &[&str], command: &[&str]) -> Result<Vec<OsString>, Failure> {
    let given = std::env::var(SSH).unwrap_or_default();
    let ssh = shlex::split(&given)
        .ok_or_else(|| Failure::usage(format_args!("{SSH}: a quotation mark is not closed")))?;
    let ssh = if ssh.is_empty() { vec!["ssh".to_owned()] } else { ssh };
    let target = ["--", host.as_str()];
    let rest = OPTIONS.iter().chain(flags).chain(&target).chain(command);
    Ok(ssh.into_iter().chain(rest.map(|word| (*word).to_owned())).map(OsString::from).collect())
}

/// Runs a command in a node on another host, connected to this process's standard streams, and returns its exit code.
pub fn exec(
    host: &HostName,
    lab: &Name,
    node: &str,
    command: &[String],
    is_terminal: bool,
) -> Result<u8, Failure> {
    let command: Vec<String> = command.iter().map(|word| encode(&text::to_bytes(word))).collect();
    let node = encode(node.as_bytes());
    let mut there = vec!["vswitchctl", "lab", "exec", "--encoded", "--name", lab.as_str(), &node, "--"];
    there.extend(command.iter().map(String::as_str));

    let words = words(host, &[if is_terminal { "-t" } else { "-T" }], &there)?;
    let status = Command::new(&words[0]).args(&words[1..]).status().map_err(|error| no_ssh(&error))?;
    match status.code() {
        Some(code @ SSH_FAILED) => {
            let message = format!(
                "host {host} is unreachable, or the command exited with code {code}; {}",
                advice(host)
            );
            Err(Failure::new(u8::MAX, message))
        }
        code => Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED)),
    }
}

/// The encoding of an empty word.
const EMPTY_WORD: &str = "%";

/// Percent-encodes a word, so that it contains no characters that are special to any shell.
fn encode(word: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');

    match word {
        // An empty word would be lost in the remote shell.
        [] => EMPTY_WORD.into(),
        // A leading dash would make the word look like a flag.
        [b'-', rest @ ..] => format!("%2D{}", percent_encode(rest, ESCAPED)),
        _ => percent_encode(word, ESCAPED).to_string(),
    }
}

/// Decodes a word that was encoded by `encode`.
pub fn decode(word: &str) -> String {
    if word == EMPTY_WORD {
        return String::new();
    }

    text::from_bytes(&Vec::from_iter(percent_decode_str(word)))
}

/// A connection to `vswitchctl lab part -` on another host. Dropping it stops the work on that host.
#[derive(Debug)]
pub struct Remote {
    host: HostName,
    child: Child,
    /// Queue of requests to send. The connection closes when the last sender is dropped.
    requests: UnboundedSender<Vec<u8>>,
    sending: JoinHandle<()>,
    output: BufReader<ChildStdout>,
    /// The last line that ssh printed to standard error.
    last_line: Arc<Mutex<String>>,
    errors: JoinHandle<()>,
    pub hello: Hello,
}

impl Remote {
    /// Connects to a host and waits for its greeting.
    pub async fn connect(host: HostName) -> Result<Remote, Failure> {
        let words = words(&host, &["-T"], &["vswitchctl", "lab", "part", "-"])?;
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", SHIELD, "sh"]).args(words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| no_ssh(&error))?;

        let piped = "it was piped";
        let errors = child.stderr.take().expect(piped);
        let last_line = Arc::new(Mutex::new(String::new()));
        let errors = tokio::spawn(relay_errors(host.clone(), errors, Arc::clone(&last_line)));
        let (requests, to_send) = unbounded_channel();
        let sending = tokio::spawn(send(child.stdin.take().expect(piped), to_send));
        let output = BufReader::new(child.stdout.take().expect(piped));
        let hello = Hello::default();
        let mut remote = Remote { host, child, requests, sending, output, last_line, errors, hello };

        let host = remote.host.clone();
        let hello = async {
            let answer = remote.receive();
            tokio::pin!(answer);
            if let Ok(answer) = timeout(SILENCE, &mut answer).await {
                return answer;
            }

            complain(format_args!("host {host} has not responded yet; {}", advice(&host)));
            let timed_out =
                || Failure::new(UNREACHABLE, format_args!("host {host} does not respond; {}", advice(&host)));
            timeout(SILENCE_MAX, answer).await.unwrap_or_else(|_| Err(timed_out()))
        };

        match hello.await? {
            Response::Hello(hello) if hello.version == VERSION && hello.revision >= OLDEST_REVISION => {
                remote.hello = hello;
            }
            _ => return Err(other_version(&host)),
        }
        Ok(remote)
    }

    /// Sends a request to the host and waits for the response. The request is aborted when `stop` becomes true.
    pub async fn ask(&mut self, request: &Request, bytes: Vec<u8>, stop: &Stop) -> Result<Response, Failure> {
        let requests = self.requests.clone();
        // Send errors are ignored, because reading the response also fails on a closed connection.
        let send = |bytes| drop(requests.send(bytes));
        send(line(request));
        send(bytes);

        let answer = {
            let answer = self.receive();
            tokio::pin!(answer);
            tokio::select! {
                answer = &mut answer => Some(answer),
                // A stop request would have to wait behind a long file transfer, so close the connection instead.
                () = stopped(stop.clone()) => if matches!(request, Request::Copy(_)) {
                    None
                } else {
                    send(line(&Request::Stop));
                    Some(answer.await)
                }
            }
        };

        let Some(answer) = answer else {
            self.sending.abort();
            return Err(interrupted());
        };
        match answer? {
            Response::Failed { code, message } => {
                Err(about(&format!("host {}", self.host), &Failure::new(code, message)))
            }
            answer => Ok(answer),
        }
    }

    async fn receive(&mut self) -> Result<Response, Failure> {
        match receive(&mut self.output).await {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(self.end().await),
            Err(last_line) => {
                let message = format!(
                    "host {} sent unexpected output '{last_line}'; its shell must print nothing when it runs a command over ssh",
                    self.host
                );
                Err(Failure::new(FAILED, message))
            }
        }
    }

    /// Closes the connection and waits for the remote process to exit.
    pub async fn close(self) {
        let Remote { requests, mut child, errors, .. } = self;
        drop(requests);
        // The remote cleanup takes a moment, but a lost host would never finish.
        let _ = timeout(SILENCE, child.wait()).await;
        let _ = timeout(LAST_MESSAGES, errors).await;
    }

    /// Returns an error that explains why the connection closed.
    async fn end(&mut self) -> Failure {
        let host = &self.host;
        let ended = timeout(SILENCE, self.child.wait()).await;
        let code = ended.ok().and_then(Result::ok).and_then(|status| status.code());
        let _ = timeout(SILENCE, &mut self.errors).await;
        let last_line = self.last_line.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let last_line = if last_line.is_empty() { String::new() } else { format!(": {last_line}") };

        match code {
            Some(SSH_FAILED) => Failure::new(
                UNREACHABLE,
                format_args!("host {host} does not respond{last_line}; {}", advice(host)),
            ),
            Some(NO_COMMAND) => {
                let what = "has no vswitchctl in the PATH that is used for ssh commands";
                Failure::new(FAILED, format_args!("host {host} {what}{last_line}; {}", advice(host)))
            }
            // A usage error means that the remote vswitchctl is too old to have `lab part`.
            Some(code) if code == i32::from(USAGE) => other_version(host),
            _ => Failure::new(
                FAILED,
                format_args!("host {host} closed the connection unexpectedly{last_line}; {}", advice(host)),
            ),
        }
    }
}

fn advice(host: &HostName) -> String {
    format!("check that this works: ssh {host} vswitchctl info")
}

fn other_version(host: &HostName) -> Failure {
    Failure::new(
        FAILED,
        format_args!(
            "host {host} has a different version of vswitchctl; install the same version on all hosts"
        ),
    )
}

/// Sends the queued requests, and an empty keepalive line whenever the queue is idle.
async fn send(mut input: ChildStdin, mut requests: UnboundedReceiver<Vec<u8>>) {
    loop {
        let bytes = match timeout(ALIVE, requests.recv()).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return,
            Err(_) => b"\n".to_vec(),
        };
        if input.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

fn no_ssh(error: &std::io::Error) -> Failure {
    Failure::new(FAILED, format_args!("cannot run ssh to reach other hosts: {error}; see {SSH}"))
}

/// Reads the standard error of ssh and prints the messages from the remote `vswitchctl`. Other lines are not printed; the last
/// one is stored in `last_line` for use in an error message.
async fn relay_errors(host: HostName, errors: ChildStderr, last_line: Arc<Mutex<String>>) {
    let mut errors = BufReader::new(errors);
    let mut line = Vec::new();
    while (&mut errors).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.is_ok_and(|read| read > 0) {
        let text = String::from_utf8_lossy(&line).trim().to_owned();
        match text.strip_prefix("vswitchctl: ") {
            Some(message) => complain(format_args!("host {host}: {message}")),
            None if text.is_empty() => {}
            None => *last_line.lock().unwrap_or_else(PoisonError::into_inner) = text,
        }
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_pass_any_shell() {
        for word in ["", "ip", "a b", "'; rm -rf / #", "\\", "50%", "$(x)\n", "é", "\u{ef80}"] {
            let encoded = encode(&text::to_bytes(word));
            assert!(encoded.chars().all(|c| c.is_ascii_alphanumeric() || "%/._-".contains(c)), "{encoded}");
            assert_eq!(decode(&encoded), word, "{encoded}");
        }
        assert_eq!((encode(b"a b%").as_str(), encode(b"-r-1").as_str()), ("a%20b%25", "%2Dr-1"));
        assert_eq!(decode("%2dr%c3%a9"), "-ré", "the previous release writes lowercase digits");
    }
}
