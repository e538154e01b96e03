//! Protects a published port with the page's lines for ufw and its action for fail2ban.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use vswitch_needs::Need;
use vswitch_tests::netns::inside;
use vswitch_tests::outside::{SERVER, address};
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;

use super::{SILENCE, Server, assert_blocked, assert_connects, inline_code, listen, section, write_file};

const HEADING: &str = "Copy your DOCKER-USER rules";

/// A jail whose log stays empty, because the test bans the client itself.
const JAIL: &str = "
[web]
enabled = true
filter = nginx-http-auth
backend = polling
logpath = /tmp/web.log
";

#[test]
fn bans_still_work_after_ufw_reloads() {
    Need::Installed("/var/cache/vswitch/debian13-firewalls/usr/bin/fail2ban-server").require();
    let server = Server::new();
    let docker = &server.docker;
    let client = server.outside.netns();
    let port = SocketAddr::new(address(0)[0], 8000);
    let _web = listen(&server.start("web", &["--net=blue", "-p", "8000:80"]), 80);

    enable_ufw(&server);
    let _fail2ban = start_fail2ban(&server);
    assert_connects(&client, port);
    assert_blocked(&server.outside.router().path("/proc/1/ns/net"), port);

    let fail2ban = |action: &str| docker.sh(&format!("fail2ban-client set web {action} {}", SERVER[0]));
    fail2ban("banip");
    assert_banned(&client, port);
    docker.sh("ufw reload");
    assert_banned(&client, port);

    fail2ban("unbanip");
    assert_connects(&client, port);
    fail2ban("banip");
    assert_banned(&client, port);
}

/// Enables ufw with the page's lines, whose allow list then has the external host.
fn enable_ufw(server: &Server) {
    let section = section(HEADING);
    let lines = section.split_once("```text\n").unwrap().1.split_once("```").unwrap().0;
    write_file(&server.docker, "/tmp/lines", &lines.replace("10.8.0.2", &SERVER[0].to_string()));
    server.docker.sh("sed -i '/^# End required lines/r /tmp/lines' /etc/ufw/before.rules
        ufw allow 8000/tcp; ufw --force enable");
}

fn start_fail2ban(server: &Server) -> Process {
    let docker = &server.docker;
    let action = inline_code(HEADING, "iptables-multiport");
    docker.sh("rm /etc/fail2ban/jail.d/*; mkdir -p /run/fail2ban; touch /tmp/web.log");
    write_file(docker, "/etc/fail2ban/jail.local", &format!("{JAIL}action = {action}\n"));

    let fail2ban = Process::spawn(docker, &["fail2ban-server", "-f", "--logtarget=stdout", "start"]);
    fail2ban.wait_for("Jail 'web' started");
    fail2ban
}

/// fail2ban rejects a banned client, so a timeout does not count.
#[track_caller]
fn assert_banned(netns: &Path, to: SocketAddr) {
    let connect =
        || inside(netns, || TcpStream::connect_timeout(&to, SILENCE)).err().map(|error| error.kind());
    wait_until("the client is banned", connect, |error| *error == Some(ErrorKind::ConnectionRefused));
}
