//! A QEMU process without a guest, which inspects and creates disk images through the QEMU Machine Protocol (QMP). Unlike `qemu-img`,
//! it is installed wherever a guest can run.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

/// Maximum time for QEMU to answer a command.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between checks whether a job has finished.
const POLL: Duration = Duration::from_millis(10);

/// Maximum number of bytes that are read from QEMU's error message.
const MESSAGE_BYTES_MAX: u64 = 4096;

/// Shell script that kills its process group once its standard input is closed.
const WATCHDOG: &str = "read line; kill -s KILL 0";

/// The errors of its methods are QEMU's messages.
pub struct Qmp {
    qemu: Child,
    /// Runs [`WATCHDOG`] in QEMU's process group, so that QEMU ends even if this process is killed. QEMU itself ignores the end of
    /// its input.
    watchdog: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Qmp {
    /// Opens a file as the block node `disk`. `options` are more options for `-drive`.
    pub async fn start(program: &str, file: &Path, options: &str) -> Result<Qmp, String> {
        let file = file.display().to_string().replace(',', ",,");
        let drive = format!("file={file},{options},node-name=disk,if=none");

        let mut watchdog = Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG]).process_group(0);
        watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = watchdog.spawn().map_err(|error| format!("cannot run /bin/sh: {error}"))?;

        let mut command = Command::new(program);
        command.process_group(watchdog.id().expect("it has not been waited for").cast_signed());
        command.args([
            "-machine",
            "none",
            "-nodefaults",
            "-display",
            "none",
            "-qmp",
            "stdio",
            "-drive",
            &drive,
        ]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut qemu = command.spawn().map_err(|error| error.to_string())?;

        let input = qemu.stdin.take().expect("it was piped");
        let output = BufReader::new(qemu.stdout.take().expect("it was piped")).lines();
        let mut qmp = Qmp { qemu, watchdog, input, output };
        qmp.call("qmp_capabilities", json!({})).await?;
        Ok(qmp)
    }

    /// Runs a command, and returns its result.
    pub async fn call(&mut self, command: &str, arguments: Value) -> Result<Value, String> {
        let line = format!("{}\n", json!({"execute": command, "arguments": arguments}));
        // If QEMU has exited, its message says more than this error.
        let _ = self.input.write_all(line.as_bytes()).await;

        while let Ok(Some(text)) =
            timeout(TIMEOUT, self.output.next_line()).await.map_err(|_| "QEMU does not respond")?
        {
            let mut reply: Value = serde_json::from_str(&text).unwrap_or_default();
            if let Some(result) = reply.get_mut("return") {
                return Ok(result.take());
            }
            if let Some(error) = reply["error"]["desc"].as_str() {
                return Err(error.into());
            }
        }

        let mut message = String::new();
        if let Some(errors) = self.qemu.stderr.take() {
            // An unreadable message is reported as a missing one.
            let _ = errors.take(MESSAGE_BYTES_MAX).read_to_string(&mut message).await;
        }
        // QEMU starts a message with the option that it is about.
        let message = message.split_once("if=none: ").map_or(message.as_str(), |(_, rest)| rest);
        Err(message.lines().next().unwrap_or("QEMU exited without a message").into())
    }

    /// Runs a command that starts a job, and waits for the job. `progress` receives the work done and the total.
    pub async fn job(
        &mut self,
        command: &str,
        mut arguments: Value,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), String> {
        arguments["job-id"] = "job".into();
        self.call(command, arguments).await?;
        loop {
            let job = &self.call("query-jobs", json!({})).await?[0];
            let number = |key: &str| job[key].as_u64().unwrap_or_default();
            match job["error"].as_str() {
                Some(error) => return Err(error.into()),
                None if job["status"] == "concluded" => break,
                None => progress(number("current-progress"), number("total-progress")),
            }
            sleep(POLL).await;
        }
        self.call("job-dismiss", json!({"id": "job"})).await.map(drop)
    }

    /// Writes the content of a block node, as a guest would see it, to a new file.
    pub async fn export(
        &mut self,
        node: &str,
        target: &Path,
        format: &str,
        progress: impl FnMut(u64, u64),
    ) -> Result<(), String> {
        let target = target.display().to_string();
        let arguments = json!({"device": node, "target": target, "format": format, "sync": "full", "auto-dismiss": false});
        self.job("drive-backup", arguments, progress).await
    }

    /// Waits until QEMU has closed its files.
    pub async fn quit(mut self) {
        // QEMU may exit before it replies.
        let _ = self.call("quit", json!({})).await;
        let _ = self.qemu.wait().await;
        // Waiting closes its standard input.
        let _ = self.watchdog.wait().await;
    }
}
