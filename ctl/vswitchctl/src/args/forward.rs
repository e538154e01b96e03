//! Arguments of `vswitchctl forward`, which follow the syntax of `kubectl port-forward`.
#![allow(rustdoc::broken_intra_doc_links, reason = "brackets in help texts are not links")]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use vswitch_proto::address;

use super::pflag::Strings;

#[derive(Debug, Args)]
#[command(
    after_help = "Connections are opened from inside the container, so they also reach services that listen only on its \
loopback interface. The container does not need a network, and you do not need root. If you give only PORT and are not \
permitted to listen on it, the local port is PORT + 8000. The command runs until you press ctrl-c.\n\n\
Examples:\n  \
vswitchctl forward web 80\n  \
vswitchctl forward web 8080:80 8443:443\n  \
vswitchctl forward web :80\n  \
vswitchctl forward --address 10.8.0.1 web 8080:80"
)]
pub struct ForwardArgs {
    /// Local addresses to listen on
    #[arg(long = "address", value_name = "IP", default_value = "localhost")]
    pub addresses: Vec<Strings<Local>>,
    /// Name or ID of the container
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub container: String,
    /// TCP port to forward. PORT uses the same port locally, LOCAL:PORT listens on LOCAL, and :PORT listens on any free port
    #[arg(required = true, value_name = "[[LOCAL]:]PORT")]
    pub ports: Vec<Forwarded>,
}

/// Value of `--address`: both loopback addresses, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Local {
    Host,
    Ip(IpAddr),
}

impl Local {
    /// Returns the addresses to listen on. It is enough if one of them can be bound.
    pub fn ips(self) -> Vec<IpAddr> {
        match self {
            Local::Host => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            Local::Ip(ip) => vec![ip],
        }
    }
}

impl FromStr for Local {
    type Err = String;

    fn from_str(text: &str) -> Result<Local, String> {
        match text {
            "localhost" => Ok(Local::Host),
            _ => address::ip(text).map(Local::Ip).map_err(|_| "expected an IP address or localhost".into()),
        }
    }
}

/// A local port and the container port that it is forwarded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarded {
    /// The local port: 0 for any free port, or `None` if only the container port was given.
    pub local: Option<u16>,
    pub port: u16,
}

impl FromStr for Forwarded {
    type Err = String;

    fn from_str(text: &str) -> Result<Forwarded, String> {
        if text.contains('/') {
            return Err("only TCP can be forwarded; write LOCAL:PORT without a protocol".into());
        }

        let number = |text: &str| {
            let is_plain = text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse::<u16>().ok().filter(|_| is_plain)
        };
        let parsed = match text.split_once(':') {
            Some(("", port)) => number(port).map(|port| (Some(0), port)),
            Some((local, port)) => number(local).zip(number(port)).map(|(local, port)| (Some(local), port)),
            None => number(text).map(|port| (None, port)),
        };

        match parsed {
            Some((local, port @ 1..)) => Ok(Forwarded { local, port }),
            _ => Err("expected PORT, LOCAL:PORT or :PORT, with port numbers up to 65535".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_have_the_forms_of_kubectl() {
        for (text, local, port) in
            [("80", None, 80), ("8080:80", Some(8080), 80), (":80", Some(0), 80), ("0:80", Some(0), 80)]
        {
            assert_eq!(text.parse(), Ok(Forwarded { local, port }), "{text}");
        }
        for text in
            ["", ":", "0", "80:", "80:0", "+80", "65536", "http", "1:2:3", "80/udp", "127.0.0.1:8080:80"]
        {
            assert!(text.parse::<Forwarded>().is_err(), "{text}");
        }
        assert_eq!("::1".parse::<Local>().unwrap().ips(), [IpAddr::from(Ipv6Addr::LOCALHOST)]);
        assert_eq!("localhost".parse::<Local>().unwrap().ips().len(), 2);
        assert!("web".parse::<Local>().is_err());
    }
}
