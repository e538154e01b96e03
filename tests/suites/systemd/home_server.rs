//! A home server with stock ufw and fail2ban, whose Compose project has a reverse proxy and a DNS server, and is recreated at each boot.

use std::env;
use std::path::Path;

use vswitch_tests::systemd::{ADDRESS, IMAGE_ROOT, Systemd};
use vswitch_tests::wait::wait_until;

use crate::previous_version::PROGRAMS;

/// The address of a client that fail2ban has banned.
const BANNED: &str = "192.0.2.66";

const COMPOSE_FILE: &str = r#"
services:
  proxy:
    image: server
    command: [nginx, -c, /etc/nginx.conf]
    ports: ["80:80"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    depends_on: [app]
    stop_signal: SIGKILL
  app:
    image: server
    command: [httpd, -f, -p, "80", -h, /www]
    stop_signal: SIGKILL
  dns:
    image: server
    command: [dnsmasq, --no-daemon, --no-resolv, --address=/home.example/192.0.2.2]
    ports: ["53:53/udp"]
    stop_signal: SIGKILL
networks:
  default:
    driver: vswitch
"#;

/// The proxy leads to a container of its project, a service of the host, and two ports of a container on a Docker bridge.
const PROXY_SETTINGS: &str = "
daemon off; master_process off; user root; pid /nginx.pid; error_log stderr;
events {}
http {
    access_log off; proxy_connect_timeout 1s; proxy_ignore_client_abort on;
    server {
        location /app/ { proxy_pass http://app/; }
        location /host/ { proxy_pass http://host.docker.internal:8123/; }
        location /published/ { proxy_pass http://192.0.2.2:8081/; }
        location /unpublished/ { proxy_pass http://172.30.0.2/; }
    }
}";

const PROJECT_UNIT: &str = "
[Unit]
After=docker.service fail2ban.service
Requires=docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
WorkingDirectory=/srv/site
ExecStartPre=docker compose down
ExecStart=docker compose up --detach
[Install]
WantedBy=multi-user.target";

const HOST_SERVICE_UNIT: &str = "
[Service]
ExecStart=busybox httpd -f -p 8123 -h /srv/image/www
[Install]
WantedBy=multi-user.target";

/// A jail with the usual action for Docker, and the manual's action for vswitch.
const JAIL: &str = r#"
[web]
enabled = true
filter = nginx-http-auth
backend = polling
logpath = /srv/site/web.log
bantime = 1d
action = iptables-multiport[name=web, port="80", chain=DOCKER-USER]
         iptables-multiport[actname=vswitch, name=web-vswitch, port="80", chain=INPUT]
"#;

/// Sets up the server. The host's own DNS server is the one in the project.
fn set_up(machine: &Systemd) {
    machine.sh(&format!(
        "systemctl disable --now nginx
         mkdir -p /srv/site {IMAGE_ROOT}; cd {IMAGE_ROOT}; mkdir -p etc www var/lib/nginx var/log/nginx var/lib/misc
         echo hello >www/index.html; cp /etc/passwd /etc/group etc
         for program in /usr/sbin/nginx /usr/sbin/dnsmasq; do
             cp --dereference --parents --target-directory . $program $(ldd $program | grep -o '/[^ ]*')
         done"
    ));
    machine.write(&format!("{IMAGE_ROOT}/etc/nginx.conf"), PROXY_SETTINGS);
    machine.import_image();

    machine.write("/srv/site/compose.yaml", COMPOSE_FILE);
    machine.write("/etc/systemd/system/home.service", PROJECT_UNIT);
    machine.write("/etc/systemd/system/dashboard.service", HOST_SERVICE_UNIT);
    machine.write("/etc/fail2ban/jail.local", JAIL);
    machine.sh(&format!(
        "docker tag busybox server
         ufw allow 80/tcp; ufw allow in on eth0 to any port 53; ufw --force enable
         docker network create --subnet 172.30.0.0/24 legacy
         docker run -d --restart always --stop-signal KILL --net legacy -p 8081:80 server httpd -f -p 80 -h /www
         echo nameserver {ADDRESS} >/etc/resolv.conf
         systemctl enable --now dashboard home

         touch /srv/site/web.log; rm /etc/fail2ban/jail.d/*
         mkdir /etc/systemd/system/fail2ban.service.d
         printf '[Unit]\\nAfter=docker.service\\n[Service]\\nExecStartPost=%s\\n' \
             'sh -c \"until iptables -S f2b-web | grep -q {BANNED} || [ ! -e /srv/site/banned ]; do sleep 0.2; done\"' \
             >/etc/systemd/system/fail2ban.service.d/docker.conf
         systemctl daemon-reload; systemctl restart fail2ban"
    ));
    machine.wait_for(&format!("fail2ban-client set web banip {BANNED}; touch /srv/site/banned"));
}

/// Requests a page from the proxy as a client on the LAN, and returns the response's status line, or "" without a response.
fn fetch(machine: &Systemd, path: &str) -> String {
    let request =
        format!("printf 'GET /{path}/ HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 5 {ADDRESS} 80 | head -n 1");
    machine.router().sh(&request).trim().to_owned()
}

fn assert_serves(machine: &Systemd, path: &str) {
    wait_until(
        &format!("the proxy serves {path}"),
        || fetch(machine, path),
        |status| status.ends_with("200 OK"),
    );
}

/// Checks everything that needs no new firewall rule.
fn assert_up(machine: &Systemd) {
    machine.sh("systemctl is-active home vswitchd fail2ban; ufw status | grep 'Status: active'");
    assert_serves(machine, "app");
    assert_serves(machine, "published");

    let lookup = ["busybox", "nslookup", "-type=a", "home.example", ADDRESS];
    wait_until("the LAN resolves names", || machine.router().run(&lookup), |found| found.code == 0);
    machine.wait_for("docker exec site-app-1 nslookup -type=a home.example");

    machine.wait_for(&format!(
        "iptables -S DOCKER-USER | grep f2b-web; iptables -S f2b-web-vswitch | grep {BANNED}"
    ));
    let banned = format!(
        "ip address add {BANNED}/24 dev guest0; ip route add {ADDRESS} dev guest0 src {BANNED}
         timeout 10 busybox wget -q -O - http://{ADDRESS}/app/ 2>&1 || true
         ip address del {BANNED}/24 dev guest0; ip route flush {ADDRESS}"
    );
    let refusal = machine.router().sh(&banned);
    assert!(refusal.contains("Connection refused"), "{refusal}");
}

/// Waits for the daemon's log line that contains `text`, and returns the first command in that line.
fn advice(machine: &Systemd, text: &str) -> String {
    let line =
        machine.wait_for(&format!("journalctl --boot --unit vswitchd --output cat | grep -m 1 -F '{text}'"));
    line.split('`').nth(1).unwrap_or_else(|| panic!("{line}")).to_owned()
}

/// Checks that the log names what this version blocks, with the line that allows it, and that the server comes up after a reboot.
fn allow_and_reboot(machine: &mut Systemd) {
    assert_up(machine);
    assert!(fetch(machine, "host").contains("504"), "ufw blocks the host's service");
    let command = advice(machine, "port 8123/tcp of this host");
    assert_eq!(command, "ufw allow in on vsw-host to any port 8123 proto tcp");
    machine.sh(&command);
    assert_serves(machine, "host");

    assert!(fetch(machine, "unpublished").contains("502"));
    let line = advice(machine, "may not reach 172.30.0.2, which is on a Docker bridge");
    assert_eq!(line, r#"egress-allow = ["172.30.0.0/24"]"#);
    machine.sh(&format!("echo '{line}' >>/etc/vswitch/vswitchd.toml; systemctl restart vswitchd"));
    assert_serves(machine, "unpublished");

    let containers = "docker ps --quiet --filter name=site- | sort";
    let before = machine.sh(containers);
    machine.power_off();
    machine.boot();
    assert_ne!(machine.sh(containers), before, "the unit has recreated the project");
    assert_up(machine);
    assert_serves(machine, "host");
    assert_serves(machine, "unpublished");
}

#[test]
fn it_comes_up_after_a_reboot() {
    let mut machine = Systemd::boot_new_server();
    machine.install_package();
    set_up(&machine);
    allow_and_reboot(&mut machine);
}

/// `make test-upgrade` selects its tests by this name.
mod previous_version {
    use super::*;

    #[test]
    #[ignore = "make test-upgrade builds the earlier programs and runs this test"]
    fn it_comes_up_after_the_upgrade_and_after_a_reboot() {
        let mut machine = Systemd::boot_new_server();
        let programs = env::var_os(PROGRAMS).expect("`make test-upgrade` names the programs");
        machine.install_package_of(Path::new(&programs));
        set_up(&machine);
        assert_up(&machine);
        assert_serves(&machine, "host");
        assert_serves(&machine, "unpublished");

        machine.install_package();
        allow_and_reboot(&mut machine);
    }
}
