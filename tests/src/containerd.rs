//! A machine with containerd, which uses the daemon for its pods through the CNI plugin.
//!
//! Tests take the place of the kubelet: they call the Container Runtime Interface (CRI), a gRPC service, with curl. The image of
//! each pod's sandbox is a busybox web server on port 80 that responds with `hello`.

use std::fs;
use std::ops::Deref;

use anyhow::{Context, ensure};
use serde_json::Value;
use vswitch_needs::Need;

use crate::control_group::ControlGroup;
use crate::docker::IMAGE_FILES;
use crate::process::Process;
use crate::wait::eventually;
use crate::{Host, Lab};

const SOCKET: &str = "/run/containerd/containerd.sock";

/// Configuration of containerd. It works without overlayfs, AppArmor and the right to lower OOM scores.
const SETTINGS: &str = r#"
version = 2
root = "/tmp/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/sandbox:1"
disable_apparmor = true
restrict_oom_score_adj = true
containerd.snapshotter = "native"
cni = { bin_dir = "/tmp/cni-bin", conf_dir = "/tmp/net.d" }
"#;

const PLUGINS: &str = "
mkdir /tmp/cni-bin /tmp/net.d
ln -s /mnt/vswitch-cni /tmp/cni-bin/vswitch
ln -s /usr/lib/cni/loopback /tmp/cni-bin
";

/// Script that packs `/tmp/image` in the format of `docker save`, and imports it.
const IMPORT_IMAGE: &str = r#"
mkdir /tmp/image/www /tmp/archive
echo hello >/tmp/image/www/index.html
cd /tmp/archive
tar -C /tmp/image -cf layer.tar .
cat >config.json <<END
{ "os": "linux", "architecture": "$(uname -m)", "config": { "Cmd": ["/bin/httpd", "-f", "-p", "80", "-h", "/www"] },
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d ' ' -f 1)"] } }
END
echo '[{ "Config": "config.json", "RepoTags": ["localhost/sandbox:1"], "Layers": ["layer.tar"] }]' >manifest.json
tar -c * | ctr -n k8s.io images import --snapshotter native -
"#;

/// A [`Lab`] with containerd.
pub struct Containerd {
    process: Process,
    lab: Lab,
    group: ControlGroup,
}

impl Containerd {
    /// Starts a daemon and containerd, whose pods join the network with this CNI configuration list.
    pub fn new(network: &Value) -> Containerd {
        Need::Root.require();
        Need::Installed("containerd").require();
        // containerd writes to /opt and /var/lib/cni, whatever its settings.
        let lab = Lab::with(Host::with_own_files(), &[]);
        lab.sh(&[PLUGINS, IMAGE_FILES].concat());
        fs::write(lab.path("/tmp/net.d/10-pods.conflist"), network.to_string()).expect("it is writable");
        fs::write(lab.path("/tmp/containerd.toml"), SETTINGS).expect("it is writable");
        let process = Process::spawn(&lab, &["containerd", "--config=/tmp/containerd.toml"]);
        let node = Containerd { process, lab, group: ControlGroup::new() };
        eventually("containerd answers", || node.call("RuntimeService/Status", &[]));
        node.sh(IMPORT_IMAGE);
        // Wait for the CRI to learn of the image. It would otherwise try to pull it.
        eventually("the image is known", || {
            let status = node.call("ImageService/ImageStatus", &field(1, field(1, "localhost/sandbox:1")))?;
            ensure!(!status.is_empty(), "there is no image");
            Ok(())
        });
        node
    }

    /// Starts a pod whose TCP port 80 has this host port, and returns the ID of its sandbox.
    ///
    /// # Errors
    /// If containerd refuses. The error includes its message.
    pub fn run_pod(
        &self,
        name: &str,
        host_port: u16,
        annotations: &[(&str, &str)],
    ) -> anyhow::Result<String> {
        // The field numbers are those of PodSandboxConfig in the CRI's api.proto.
        let metadata = [field(1, name), field(2, name), field(3, "default")].concat();
        let mapping = [number(2, 80), number(3, host_port.into())].concat();
        let linux = field(1, format!("/{}", self.group.name));
        let mut config = [field(1, metadata), field(5, mapping), field(8, linux)].concat();
        for (key, value) in annotations {
            config.extend(field(7, [field(1, key), field(2, value)].concat()));
        }
        let response = self.call("RuntimeService/RunPodSandbox", &field(1, config))?;
        // The ID is the response's only field, after one byte each for its number and length.
        Ok(String::from_utf8(response.get(2..).context("the response has no ID")?.to_vec())?)
    }

    /// Stops and removes a pod.
    pub fn remove_pod(&self, id: &str) {
        for method in ["RuntimeService/StopPodSandbox", "RuntimeService/RemovePodSandbox"] {
            self.call(method, &field(1, id)).unwrap_or_else(|error| panic!("{error:#}"));
        }
    }

    /// Returns the path of a pod's network namespace, according to containerd.
    pub fn netns_of(&self, id: &str) -> String {
        let info = self.sh(&format!("ctr -n k8s.io containers info {id}"));
        let info: Value = serde_json::from_str(&info).expect("ctr prints JSON");
        let mut namespaces = info["Spec"]["linux"]["namespaces"].as_array().into_iter().flatten();
        let network = namespaces.find(|namespace| namespace["type"] == "network");
        network.and_then(|network| network["path"].as_str()).expect("a pod has a network namespace").into()
    }

    /// Calls a method of the CRI, and returns the response in the protobuf encoding.
    fn call(&self, method: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        // A gRPC message follows a compression flag and its length.
        let body = [&[0][..], &u32::try_from(request.len())?.to_be_bytes(), request].concat();
        let script = format!(
            ": >/tmp/response; curl -sS --http2-prior-knowledge --noproxy '*' --unix-socket {SOCKET} --data-binary @- \
             -H 'content-type: application/grpc' -H 'te: trailers' -D - -o /tmp/response http://localhost/runtime.v1.{method}"
        );
        let output = self.run_with_input(&["sh", "-ec", &script], &body);
        ensure!(output.stdout.contains("grpc-status: 0"), "{method}: {output:?}");
        Ok(fs::read(self.path("/tmp/response"))?.into_iter().skip(5).collect())
    }
}

impl Deref for Containerd {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of containerd\n{}", self.process.output());
        }
    }
}

/// Encodes a protobuf field that holds a string or a message.
fn field(tag: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [&[(tag << 3) | 2][..], &varint(content.len()), content].concat()
}

/// Encodes a protobuf field that holds an integer.
fn number(tag: u8, value: usize) -> Vec<u8> {
    [vec![tag << 3], varint(value)].concat()
}

fn varint(value: usize) -> Vec<u8> {
    let low = value.to_le_bytes()[0];
    if value < 0x80 { vec![low] } else { [vec![low | 0x80], varint(value >> 7)].concat() }
}
