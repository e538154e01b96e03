//! Gives realistic command lines and files to both Docker and vswitch. Both must accept the same inputs with the same effect.
//! Where they differ, the test table quotes the reason from `docs/docker-cli.md`.

use vswitch_tests::process::Output;

use super::run_flags::unpack_image;
use super::*;

const PAGE: &str = include_str!("../../../docs/docker-cli.md");
/// Heading of the section in the page that lists the reasons quoted in the tables below.
const SECTION: &str = "## Differences in flag values";

/// Command line arguments, and how Docker and vswitch are expected to handle them.
struct Input {
    words: &'static [&'static str],
    /// Script that prints the effect of the arguments inside the container.
    probe: &'static str,
    by_docker: bool,
    by_us: bool,
    /// Reason why Docker and vswitch differ, or empty if they agree.
    difference: &'static str,
    /// First major version of Docker that agrees with vswitch.
    agrees_since: u32,
}

impl Input {
    fn is_taken_by_docker(&self, version: u32) -> bool {
        if version < self.agrees_since { self.by_docker } else { self.by_us }
    }

    fn differs(&self, version: u32) -> bool {
        !self.difference.is_empty() && version < self.agrees_since
    }

    const fn until_docker(self, agrees_since: u32) -> Input {
        Input { agrees_since, ..self }
    }
}

const fn taken(words: &'static [&'static str], probe: &'static str) -> Input {
    Input { words, probe, by_docker: true, by_us: true, difference: "", agrees_since: u32::MAX }
}

const fn refused(words: &'static [&'static str]) -> Input {
    Input { words, probe: "", by_docker: false, by_us: false, difference: "", agrees_since: u32::MAX }
}

const fn shown_otherwise(
    words: &'static [&'static str],
    probe: &'static str,
    difference: &'static str,
) -> Input {
    Input { difference, ..taken(words, probe) }
}

const fn by_docker_only(words: &'static [&'static str], difference: &'static str) -> Input {
    Input { by_docker: true, difference, ..refused(words) }
}

const fn by_us_only(words: &'static [&'static str], probe: &'static str, difference: &'static str) -> Input {
    Input { by_docker: false, difference, ..taken(words, probe) }
}

const WRITES: &str = "touch $AT/x 2>/dev/null && echo rw || echo ro";

const BYTES: &str = "Arguments, variables and paths may contain any bytes";
const EQUALS: &str = "`--add-host` accepts NAME=IP, like newer Docker versions";
const HOST_BITS: &str = "A subnet with host bits is refused";
const LONG_LINES: &str = "Lines in files may be longer than 64 KiB";
const SIZE: &str = "A command is limited to 1 MiB, including its variables and labels";
const SPELLINGS: &str = "Addresses are shown in their shortest form";
const UTF16: &str = "UTF-16 files with a byte-order mark are accepted";
const VOLUMES: &str = "Named volumes are not supported";

/// Script that creates the input files. The file `latin` is not valid UTF-8.
const FILES: &str = r#"
mkdir -p /tmp/in/a,b && cd /tmp/in
printf '\357\273\277B1=bom\r\nB2=crlf \r\n\r\n# no\r\n  B3=indented\r\nB4' >bom
printf 'U1=16\r\nU2=\303\274\r\n' | iconv -f UTF-8 -t UTF-16 >utf16
printf 'Q1="quoted" # kept\nexport=1\nQ2=$HOME\nQ3=a=b\nQ3=last\nQ4=\n' >plain
printf 'L1=caf\351\n' >latin
printf 'export X=1\n' >export
printf '=x\n' >nameless
printf 'LONG=%070000d\n' 0 >long
for number in $(seq 20); do printf 'M%d=%060000d\n' $number 0; done >big
printf 'one=1\n two = 2\nthree=\n#four=4\n' >labels
"#;

const RUN: &[Input] = &[
    taken(&["--mount=type=bind,source=/tmp/data,target=/m1,readonly=True", "-eAT=/m1"], WRITES),
    taken(&["--mount=type=bind,source=/tmp/data,target=/m2,readonly=0", "-eAT=/m2"], WRITES),
    taken(&["--mount=Type=Bind,Src=/tmp/data,DST=/m3,RO=T", "-eAT=/m3"], WRITES),
    taken(&["--mount=type=bind,\"source=/tmp/in/a,b\",target=/m4", "-eAT=/m4"], WRITES),
    refused(&["--mount=type=bind,source=/tmp/data,target=/m5,readonly=yes"]),
    refused(&["--mount=type=bind,source=/tmp/data,target=/m5,readonly="]),
    taken(&["--mount=type=tmpfs,target=/m6,tmpfs-mode=0700,tmpfs-size=64K"], "stat -c %a /m6"),
    refused(&["--mount=type=tmpfs,target=/m7,tmpfs-mode=9"]),
    taken(&["--volume=/tmp/data:/v1:ro,z", "-eAT=/v1"], WRITES),
    by_docker_only(&["--volume=data:/v2"], VOLUMES),
    by_us_only(&["--add-host=h1=192.0.2.1", "--add-host=h3=[2001:db8::3]"], "", EQUALS).until_docker(25),
    taken(&["--add-host=h2:192.0.2.2", "--add-host=h4:2001:db8::4"], "grep -E '\\sh[24]$' /etc/hosts"),
    shown_otherwise(&["--add-host=h5:::ffff:192.0.2.5"], "grep -E '\\sh5$' /etc/hosts", SPELLINGS),
    refused(&["--add-host=h6:010.0.0.1"]),
    refused(&["--add-host=h7:"]),
    refused(&["--add-host=a:b=192.0.2.1"]),
    taken(&["--dns=::ffff:192.0.2.53", "--dns= 192.0.2.54"], "grep ^nameserver /etc/resolv.conf"),
    refused(&["--dns=10.1"]),
    refused(&["--dns="]),
    refused(&["--dns-search=a.example,b.example"]),
    refused(&["--dns-search=a.example;b.example"]),
    taken(&["-eE1=a=b", "-eE2=", "-eE3", "-eE4=\u{fc} "], "env | grep ^E[1-4] | sort"),
    refused(&["-e", ""]),
    taken(&["--env-file=/tmp/in/bom"], "env | grep ^B[1-4] | sort | od -c"),
    taken(&["--env-file=/tmp/in/plain"], "env | grep -E '^(Q[1-4]|export)' | sort"),
    by_us_only(&["--env-file=/tmp/in/utf16"], "", UTF16),
    refused(&["--env-file=/tmp/in/latin"]),
    refused(&["--env-file=/tmp/in/export"]),
    refused(&["--env-file=/tmp/bad"]),
    refused(&["--env-file=/tmp/in/nameless"]),
    refused(&["--env-file="]),
    by_us_only(&["--env-file=/tmp/in/long"], "", LONG_LINES),
    by_docker_only(&["--env-file=/tmp/in/big"], SIZE),
    refused(&["--label=a b=c"]),
    refused(&["--label==c"]),
    taken(
        &["--name=", "--hostname=", "--user=", "--workdir=", "--domainname=", "--entrypoint="],
        "id -u; pwd",
    ),
    taken(&["--ip=", "--ip6=", "--mac-address=", "--cidfile=", "--stop-signal=", "--restart="], ""),
    taken(&["--security-opt=no-new-privileges=True"], "grep NoNewPrivs /proc/self/status"),
    refused(&["--security-opt=no-new-privileges:maybe"]),
    refused(&["--sysctl=net.ipv4.ip_forward"]),
    refused(&["--ulimit=nofile=64:"]),
    refused(&["--memory="]),
    taken(&["--shm-size=64Kb"], "df -k /dev/shm | tail -n 1 | awk '{print $2}'"),
    refused(&["--cpus=0,5"]),
    refused(&["--stop-timeout="]),
    refused(&["--expose=80-79"]),
    refused(&["-p=80/foo"]),
    refused(&["--workdir=relative"]),
    taken(&["--init=T", "--read-only=F"], "wc -l </proc/1/comm"),
    refused(&["--init=yes"]),
    refused(&["--env-file=/tmp/none"]),
    refused(&["--ulimit=nofile=2:1"]),
    refused(&["--ulimit=files=1"]),
    refused(&["--cap-add=NET"]),
    refused(&["-v", "/tmp/data:/"]),
    refused(&["-v", "/tmp/data:/a", "--tmpfs=/a"]),
    refused(&["--mount", "type=bind,source=/tmp/none,target=/m"]),
    refused(&["--mount", "type=bind,target=/m"]),
    refused(&["--add-host=db"]),
    refused(&["--dns=name"]),
    refused(&["--restart=always"]),
    refused(&["--restart=never"]),
    refused(&["--restart=always:3"]),
    refused(&["--stop-signal=NOPE"]),
    refused(&["--memory=1m"]),
    refused(&["--memory=much"]),
    refused(&["--cpus=1000000"]),
    refused(&["--cidfile=/tmp/env"]),
    refused(&["--network=container:none"]),
];

/// Arguments for `network create`, which precede the network name.
const NETWORKS: &[Input] = &[
    taken(&["--subnet=10.81.0.0/24", "--gateway=10.81.0.9", "--label=a", "--label=b=c=d"], ""),
    taken(&["--subnet=10.81.0.0/24", "--aux-address=one=10.81.0.7", "--internal=T", "--attachable=0"], ""),
    taken(&["--subnet=10.81.0.0/24", "--ip-range=10.81.0.128/25", "--driver="], ""),
    by_docker_only(&["--subnet=10.81.0.9/24"], HOST_BITS).until_docker(25),
    refused(&["--subnet=10.81.0.0/24", "--gateway=10.82.0.1"]),
    refused(&["--subnet=10.81.0.0"]),
    refused(&["--subnet=010.060.000.000/24"]),
    refused(&["--subnet=10.81.0.0/24", "--ip-range=10.81.0.064/26"]),
    refused(&["--subnet=10.81.0.0/24", "--internal=yes"]),
    refused(&["--subnet=10.81.0.0/24", "--label=a b=c"]),
    refused(&["default"]),
];

/// Output formats of date(1), used for the times one hour before and one hour after a network was created.
const MOMENTS: [&str; 6] = ["-Iseconds", "+%FT%T", "+%FT%H:%M", "+%s.%N", "+%F %T", "+%FT%T%z"];

/// Script that prints, for each timestamp, whether `$program` accepts it and whether a new network survives the prune.
const EACH: &str = r#"for until; do
    $program network inspect old >/dev/null 2>&1 || $program network create old >/dev/null
    $program network prune -f --filter "until=$until" >/dev/null 2>&1 && echo taken || echo refused
    $program network ls -q --filter name=old | wc -l
done"#;

/// One side of the comparison: a function that runs a script in a container started with the given arguments.
type Side<'a> = &'a dyn Fn(&[&str], &str) -> Output;

/// Runs all inputs on one side. The inputs that it should accept share one container. Returns the effect of each input, and a
/// list of errors.
fn effects(run: Side<'_>, is_taken: &dyn Fn(&Input) -> bool) -> (Vec<Option<String>>, Vec<String>) {
    let mut wrong = Vec::new();
    for input in RUN.iter().filter(|input| !is_taken(input)) {
        let output = run(input.words, "true");
        if output.code == 0 {
            wrong.push(format!("{:?} is taken", input.words));
        }
    }
    let inputs: Vec<&Input> = RUN.iter().filter(|input| is_taken(input)).collect();
    let words: Vec<&str> = inputs.iter().flat_map(|input| input.words.iter().copied()).collect();
    // Each probe script gets the value of `AT` that its own arguments set.
    let own = |input: &Input| input.words.iter().find_map(|word| word.strip_prefix("-eAT=")).unwrap_or("");
    let probes = inputs.iter().map(|input| format!("AT={}; {}\necho --\n", own(input), input.probe));
    let output = run(&words, &probes.collect::<String>());
    let mut effects = output.stdout.split("--\n").map(String::from);
    if output.code != 0 {
        let alone = inputs.iter().map(|input| (input.words, run(input.words, "true")));
        wrong.extend(alone.filter(|(_, output)| output.code != 0).map(|refused| format!("{refused:?}")));
        wrong.push(format!("all together: {}", output.stderr));
    }
    (RUN.iter().map(|input| if is_taken(input) { effects.next() } else { None }).collect(), wrong)
}

/// Major version of the engine.
fn version(docker: &Docker) -> u32 {
    let version = docker.sh("docker version --format '{{.Server.Version}}'");
    version
        .split('.')
        .next()
        .and_then(|major| major.trim().parse().ok())
        .expect("a version begins with a number")
}

#[test]
fn inputs_mean_what_they_mean_to_docker() {
    let docker = Docker::new();
    tell_engine(&docker, inputs_of_run_mean_what_they_mean_to_docker);
    tell_engine(&docker, inputs_of_networks_mean_what_they_mean_to_docker);
}

fn inputs_of_run_mean_what_they_mean_to_docker(docker: &Docker) {
    unpack_image(docker);
    docker.sh(FILES);
    let version = version(docker);
    let (theirs, mut wrong) = effects(
        &|words, script| {
            docker.docker(&[&["run", "--rm", "--net=none"], words, &["busybox", "sh", "-c", script]].concat())
        },
        &|input| input.is_taken_by_docker(version),
    );
    let root = ["run", "--rm", "--net=none", "--rootfs=/tmp/rootfs"];
    let (ours, more) = effects(
        &|words, script| docker.ctl(&[&root[..], words, &["--", "sh", "-c", script]].concat()),
        &|input| input.by_us,
    );
    wrong.extend(more.into_iter().map(|complaint| format!("ours: {complaint}")));
    for (input, (theirs, ours)) in RUN.iter().zip(theirs.iter().zip(&ours)) {
        if (theirs == ours) == input.differs(version) {
            wrong.push(format!("{:?}: docker {theirs:?}, ours {ours:?}", input.words));
        }
    }
    let bytes = |run: &str| docker.sh(&format!("{run} printf %s \"$(printf 'caf\\351')\" | od -An -tx1"));
    let theirs = bytes("docker run --rm --net=none busybox");
    let ours = bytes("/mnt/vswitchctl run --rm --net=none --");
    if (theirs.trim(), ours.trim()) != ("63 61 66 ef bf bd", "63 61 66 e9") {
        wrong.push(format!("{BYTES}: docker {theirs}, ours {ours}"));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn inputs_of_networks_mean_what_they_mean_to_docker(docker: &Docker) {
    let format = "--format={{range .IPAM.Config}}{{.Subnet}} {{.IPRange}} {{.AuxAddress}}{{end}} {{json .Labels}} \
                  {{.Internal}} {{.Attachable}} {{.Driver}}";
    let effect = |run: &dyn Fn(&[&str]) -> Output, input: &Input| {
        let name: &[&str] = if input.words == ["default"] { &[] } else { &["net"] };
        let made = run(&[&["network", "create"], input.words, name].concat());
        (made.code == 0).then(|| {
            let shown = run(&["network", "inspect", format, "net"]).stdout;
            assert_eq!(run(&["network", "rm", "net"]).code, 0);
            shown
        })
    };
    let (version, mut wrong) = (version(docker), Vec::new());
    for input in NETWORKS {
        let theirs = effect(&|words| docker.docker(words), input);
        let ours = effect(&|words| docker.ctl(words), input);
        let is_as_told =
            (theirs.is_some(), ours.is_some()) == (input.is_taken_by_docker(version), input.by_us);
        if !is_as_told || (theirs == ours) == input.differs(version) {
            wrong.push(format!("{:?}: docker {theirs:?}, ours {ours:?}", input.words));
        }
    }

    let mut moments: Vec<String> = ["-1h", "1.5h30m", "soon", "1d"].map(String::from).into();
    for when in ["1 hour ago", "1 hour"] {
        let dates = MOMENTS.map(|form| format!("date -d '{when}' '{form}'")).join("; ");
        moments.extend(docker.sh(&dates).lines().map(String::from));
    }
    let left = |program: &str| {
        let script = format!("program={program}; {EACH}");
        let words = ["sh", "-c", &script, "sh"];
        let moments = moments.iter().map(String::as_str);
        let output = docker.run(&words.into_iter().chain(moments).collect::<Vec<_>>());
        output.stdout.lines().map(String::from).collect::<Vec<_>>()
    };
    let (theirs, ours) = (left("docker"), left("/mnt/vswitchctl"));
    assert_eq!(theirs.len(), 2 * moments.len(), "{theirs:?}");
    for (moment, (theirs, ours)) in moments.iter().zip(theirs.chunks(2).zip(ours.chunks(2))) {
        if theirs != ours {
            wrong.push(format!("until={moment}: docker {theirs:?}, ours {ours:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_page_explains_each_difference() {
    let section = PAGE.split(SECTION).nth(1).expect("the page has the section");
    let points = section
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| line.strip_prefix("- "));
    let mut explained: Vec<&str> =
        points.map(|point| point.split(['.', ':', ';']).next().unwrap_or(point)).collect();
    let tables = RUN.iter().chain(NETWORKS).map(|input| input.difference);
    let mut reasons: Vec<&str> = tables.filter(|reason| !reason.is_empty()).chain([BYTES]).collect();
    explained.sort_unstable();
    reasons.sort_unstable();
    reasons.dedup();
    assert_eq!(explained, reasons, "the points of the section are the reasons in the tables");
}
