//! Calls the `vswitch-cni` plugin the way container runtimes do.

use serde_json::{Value, json};

use crate::Host;
use crate::process::Output;

/// Plugin search path on the machine: our plugin under its usual name, then Debian's plugins.
const PLUGINS: &str = "/tmp/cni-bin:/usr/lib/cni";

/// A simulated container with an interface in the network `pods`.
#[derive(Clone)]
pub struct Pod {
    pub id: String,
    pub netns: String,
    pub interface: String,
    /// Configuration for the plugin.
    pub config: Value,
    /// Value of CNI_ARGS.
    pub arguments: String,
    /// Name of the plugin to call.
    pub plugin: String,
}

impl Pod {
    /// Creates the network namespace for a container, without adding an interface.
    pub fn new(host: &Host, id: &str) -> Pod {
        host.sh(&format!("ip netns add {id}; ip -n {id} link set lo up"));
        host.sh("mkdir -p /tmp/cni-bin; ln -sf /mnt/vswitch-cni /tmp/cni-bin/vswitch");
        Pod {
            id: id.into(),
            netns: format!("/run/netns/{id}"),
            interface: "eth0".into(),
            config: json!({
                "cniVersion": "1.1.0", "name": "pods", "type": "vswitch", "driver": "bridge", "subnet": "10.5.0.0/24",
            }),
            arguments: format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={id}"),
            plugin: "vswitch".into(),
        }
    }

    /// Returns a copy of the pod with one configuration key changed. A null value removes the key.
    pub fn with(&self, key: &str, value: Value) -> Pod {
        let mut pod = self.clone();
        let config = pod.config.as_object_mut().expect("it is an object");
        match value {
            Value::Null => drop(config.remove(key)),
            value => drop(config.insert(key.into(), value)),
        }
        pod
    }

    /// Builds the command line for a plugin call.
    fn command(&self, step: &str) -> Vec<String> {
        let Pod { id, netns, interface, arguments, plugin, .. } = self;
        vec![
            "env".into(),
            format!("CNI_COMMAND={step}"),
            format!("CNI_CONTAINERID={id}"),
            format!("CNI_NETNS={netns}"),
            format!("CNI_IFNAME={interface}"),
            format!("CNI_ARGS={arguments}"),
            format!("CNI_PATH={PLUGINS}"),
            "sh".into(),
            "-c".into(),
            "for d in $(echo $CNI_PATH | tr : ' '); do [ ! -x $d/$0 ] || exec $d/$0; done".into(),
            plugin.clone(),
        ]
    }

    /// Calls the plugin.
    pub fn call(&self, host: &Host, step: &str) -> Output {
        self.call_after(host, &[], step)
    }

    /// Calls the plugin through another program, such as `timeout`.
    pub fn call_after(&self, host: &Host, wrapper: &[&str], step: &str) -> Output {
        let command = self.command(step);
        let command: Vec<&str> = wrapper.iter().copied().chain(command.iter().map(String::as_str)).collect();
        host.run_with_input(&command, self.config.to_string().as_bytes())
    }

    /// Calls the plugin, which must succeed, and returns its result, or null if it prints nothing.
    pub fn does(&self, host: &Host, step: &str) -> Value {
        let output = self.call(host, step);
        assert_eq!(output.code, 0, "{step} of {}: {output:?}", self.id);
        if output.stdout.is_empty() { Value::Null } else { parsed(&output) }
    }

    /// Calls the plugin, which must fail with this code, and returns the message.
    pub fn fails(&self, host: &Host, step: &str, code: u64) -> String {
        let output = self.call(host, step);
        assert_eq!(output.code, 1, "{step}: {output:?}");
        let error = parsed(&output);
        assert_eq!(error["code"], code, "{step}: {error}");
        assert!(error["cniVersion"].is_string(), "{error}");
        error["msg"].as_str().filter(|message| !message.contains('\n')).expect("a line").into()
    }

    /// Runs a command in the container's network namespace, which must succeed.
    pub fn run(&self, host: &Host, command: &str) -> String {
        host.sh(&format!("nsenter --net={} {command}", self.netns))
    }
}

fn parsed(output: &Output) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}
