//! Flags of `run`. With the same flags and root file system, a Docker container and a lab runner container produce the same
//! output.

use super::*;

/// Unpacks the image into the root directory of the lab runner's containers.
pub(super) fn unpack_image(docker: &Docker) {
    docker.sh("mkdir /tmp/rootfs; docker create --name=image busybox >/dev/null; docker export image | tar -x -C /tmp/rootfs
         docker rm image >/dev/null; mkdir /tmp/data; echo host >/tmp/data/file
         printf 'A=file\\nB= two words\\n#C=3\\n\\nD=a=b\\n' >/tmp/env; printf 'A B=1\\n' >/tmp/bad");
}

/// Runs a script in a Docker container and in a lab runner container. Returns the output and exit code of each.
fn both(docker: &Docker, flags: &[&str], script: &str) -> [(String, i32); 2] {
    let theirs =
        docker.docker(&[&["run", "--rm", "--net=none"], flags, &["busybox", "sh", "-c", script]].concat());
    let root = ["run", "--rm", "--net=none", "--rootfs=/tmp/rootfs"];
    let ours = docker.ctl(&[&root[..], flags, &["--", "sh", "-c", script]].concat());
    [(theirs.stdout, theirs.code), (ours.stdout, ours.code)]
}

#[test]
fn flags_of_run_mean_the_same_in_docker_and_in_the_lab_runner() {
    let docker = Docker::new();
    unpack_image(&docker);
    let account = "id -u; id -g; id -G; echo $HOME; grep -E 'Cap(Eff|Bnd)' /proc/self/status";
    // Newer Docker versions write resolv.conf in a different order and add comments.
    let resolver = "grep -v '^#' /etc/resolv.conf | grep . | sort";
    let drop = ["--cap-drop=ALL", "--cap-add=NET_RAW"];
    let cases: Vec<(Vec<&str>, &str)> = vec![
        (vec!["--env-file=/tmp/env", "-e", "A=flag"], "echo \"$A|$B|$C|$D\""),
        ([&drop[..], &["-u", "1234:77", "--group-add=78"]].concat(), account),
        ([&drop[..], &["-u", "1234"]].concat(), account),
        (drop.to_vec(), "grep -E 'Cap(Prm|Eff|Bnd)' /proc/self/status"),
        (vec!["--ulimit=nofile=64:128", "--ulimit", "core=0"], "ulimit -Sn; ulimit -Hn; ulimit -c"),
        (vec!["--read-only", "--tmpfs=/run:size=64k"], "echo x >/x || echo ro; echo x >/run/x && echo rw"),
        (vec!["-v", "/tmp/data:/data:ro"], "cat /data/file; echo x >/data/x || echo ro"),
        (vec!["-v", "/tmp/data:/data/deep"], "cat /data/deep/file; ls /data"),
        (vec!["--mount", "type=bind,source=/tmp/data,target=/m,readonly"], "cat /m/file; >/m/x || echo ro"),
        (vec!["--hostname=www", "--domainname=a.example"], "hostname; cat /proc/sys/kernel/domainname"),
        (vec!["--hostname=my_host"], "hostname"),
        // `sql` cannot match the container's own host name, which has only hexadecimal digits.
        (vec!["--add-host=sql:192.0.2.7", "--add-host=sql6:2001:db8::7"], "grep sql /etc/hosts"),
        (vec!["--dns=192.0.2.53", "--dns-search=a.example", "--dns-option=ndots:1"], resolver),
        (vec!["--dns=192.0.2.53", "--dns-search=."], resolver),
        (vec!["--sysctl=net.ipv4.ip_forward=1"], "cat /proc/sys/net/ipv4/ip_forward"),
        (vec!["--shm-size=1m"], "df -k /dev/shm | tail -n 1 | awk '{print $2}'"),
        (vec!["--security-opt=no-new-privileges"], "grep NoNewPrivs /proc/self/status"),
        (vec!["-w", "/data/none", "-v", "/tmp/data:/data/none"], "pwd"),
        (vec![], "exit 9"),
        (vec!["--user=nobody"], "true"),
    ];
    let mut wrong = Vec::new();
    for (flags, script) in cases {
        let [theirs, ours] = both(&docker, &flags, script);
        // Compare only success or failure, because Docker has its own exit codes for its own errors.
        if theirs.0 != ours.0 || (theirs.1 == 0) != (ours.1 == 0) {
            wrong.push(format!("{flags:?} {script}: docker {theirs:?}, ours {ours:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    restarts_are_counted_as_by_docker(&docker);
    super::labs::a_lab_with_images(&docker);
    super::labs::nodes_have_their_settings(&docker);
}

fn restarts_are_counted_as_by_docker(docker: &Docker) {
    let flags = ["run", "-d", "--restart=on-failure:2", "--net=none", "--name=c1"];
    docker.does(&[&flags[..], &["busybox", "sh", "-c", "exit 3"]].concat());
    docker.ok(&[&flags[..], &["--rootfs=/tmp/rootfs", "--", "sh", "-c", "exit 3"]].concat());
    docker.does(&["wait", "c1"]);
    docker.ok(&["wait", "c1"]);
    let format = "{{.HostConfig.RestartPolicy.Name}} {{.HostConfig.RestartPolicy.MaximumRetryCount}} {{.RestartCount}} \
                  {{.State.ExitCode}} {{.State.Restarting}}";
    // `docker wait` may return before the engine has registered that no restart follows.
    let look = || docker.says(format, "c1");
    let theirs =
        wait_until("the engine no longer restarts it", look, |said| said == "on-failure 2 2 3 false");
    let ours = docker.ok(&["inspect", &format!("--format={format}"), "c1"]);
    assert_eq!(ours.trim_end(), theirs);
}
