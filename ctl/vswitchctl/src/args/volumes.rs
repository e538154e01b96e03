//! Parsers for `--volume`, `--tmpfs` and `--mount`.
//!
//! Host paths are made absolute here, because the daemon has a different working directory.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use vswitch_proto::command::{Bind, TmpfsMount};
use vswitch_proto::text::{from_bytes, to_bytes};

use super::pflag;

const NO_NAMED_VOLUMES: &str = "named volumes are not supported; use a directory, such as ./data:/data";
/// Bind mount options that are accepted but ignored: SELinux labels, caching modes for virtual machines, and Docker's default
/// propagation mode.
const NEUTRAL: [&str; 8] = ["rw", "z", "Z", "consistent", "cached", "delegated", "rprivate", "nocopy"];

/// Parses `HOST:CONTAINER[:OPTIONS]`.
pub fn volume(text: &str) -> Result<Bind, String> {
    let fields: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match fields[..] {
        [_] => return Err(NO_NAMED_VOLUMES.into()),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err("expected HOST:CONTAINER or HOST:CONTAINER:ro".into()),
    };

    let mut bind = Bind { source: host_path(source)?, target: container_path(target)?, ..Bind::default() };
    bind.create_source = true;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => bind.read_only = true,
            known if NEUTRAL.contains(&known) => {}
            other => return Err(format!("invalid mode '{other}'; expected ro or rw")),
        }
    }
    Ok(bind)
}

/// Parses `DIRECTORY[:OPTIONS]`.
pub fn tmpfs(text: &str) -> Result<TmpfsMount, String> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    Ok(TmpfsMount { target: container_path(target)?, options: options.into() })
}

/// A value of `--mount`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mount {
    Bind(Bind),
    Tmpfs(TmpfsMount),
}

/// Parses `type=bind,source=HOST,target=CONTAINER[,readonly]` or `type=tmpfs,target=CONTAINER[,tmpfs-size=SIZE]`.
pub fn mount(text: &str) -> Result<Mount, String> {
    let mut kind = "volume".to_owned();
    let mut source = None;
    let mut target = None;
    let mut read_only = false;
    let mut options = Vec::new();

    for field in pflag::fields(text)? {
        let (key, value) = field.split_once('=').map_or((&*field, None), |(key, value)| (key, Some(value)));
        let key = key.to_ascii_lowercase();
        let wanted = || value.ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"));
        let invalid = |value: &str| format!("invalid value for {key}: {value}");

        match key.as_str() {
            "type" => kind = wanted()?.to_ascii_lowercase(),
            "source" | "src" => source = Some(wanted()?.to_owned()),
            "target" | "dst" | "destination" => target = Some(wanted()?.to_owned()),
            "readonly" | "ro" => {
                read_only =
                    value.map_or(Ok(true), |value| pflag::boolean(value).map_err(|_| invalid(value)))?;
            }
            "tmpfs-size" => options.push(format!("size={}", super::amounts::bytes(wanted()?)?)),
            "tmpfs-mode" => {
                let mode =
                    u32::from_str_radix(wanted()?, 8).map_err(|_| invalid(value.unwrap_or_default()))?;
                options.push(format!("mode={mode:o}"));
            }
            "bind-propagation" if matches!(value, Some("rprivate" | "private")) => {}
            "bind-propagation" => return Err("mounts do not propagate; only rprivate is supported".into()),
            "bind-recursive" if value == Some("enabled") => {}
            "bind-recursive" | "bind-nonrecursive" => {
                return Err(
                    "mounts below the source are always included; only bind-recursive=enabled is supported"
                        .into(),
                );
            }
            "consistency" => drop(wanted()?),
            _ => return Err(format!("unexpected key '{key}' in '{field}'")),
        }
    }

    let target = container_path(&target.ok_or("target is required")?)?;
    match (&*kind, source) {
        ("bind", Some(source)) if options.is_empty() => {
            Ok(Mount::Bind(Bind { source: host_path(&source)?, target, read_only, create_source: false }))
        }
        ("bind", Some(_)) => Err("cannot mix 'tmpfs-*' options with mount type 'bind'".into()),
        ("bind", None) => Err("source is required for mount type 'bind'".into()),
        ("tmpfs", None) => {
            options.extend(read_only.then(|| "ro".to_owned()));
            Ok(Mount::Tmpfs(TmpfsMount { target, options: options.join(",") }))
        }
        ("tmpfs", Some(_)) => Err("mount type 'tmpfs' takes no source".into()),
        ("volume", _) => Err(NO_NAMED_VOLUMES.into()),
        (other, _) => Err(format!("unknown mount type '{other}'; expected bind or tmpfs")),
    }
}

/// Makes a host path absolute. A relative path must start with a dot; anything else is a volume name, which is rejected.
fn host_path(text: &str) -> Result<String, String> {
    if !text.starts_with(['/', '.']) {
        return Err(NO_NAMED_VOLUMES.into());
    }

    let path = OsString::from_vec(to_bytes(text));
    let absolute = std::path::absolute(path).map_err(|error| error.to_string())?;

    // Like Docker, resolve `..` without following symbolic links.
    let mut parts: Vec<_> = Vec::new();
    for part in absolute.components() {
        match part {
            std::path::Component::ParentDir => drop(parts.pop()),
            std::path::Component::Normal(name) => parts.push(name),
            _ => {}
        }
    }

    let path = parts.iter().fold(Path::new("/").to_owned(), |path, part| path.join(part));
    Ok(from_bytes(path.as_os_str().as_bytes()))
}

fn container_path(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        Ok(text.into())
    } else {
        Err(format!("invalid mount path: '{text}' mount path must be absolute"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_directories_of_the_host() {
        let bind =
            |read_only| Bind { source: "/a".into(), target: "/b".into(), read_only, create_source: true };
        assert_eq!(volume("/a:/b"), Ok(bind(false)));
        assert_eq!(volume("/x/../a:/b:rw,z"), Ok(bind(false)));
        assert_eq!(volume("/a:/b:ro"), Ok(bind(true)));
        let here = std::env::current_dir().unwrap();
        assert_eq!(volume("./d:/b").unwrap().source, here.join("d").to_str().unwrap());
        assert_eq!(volume(".d:/b").unwrap().source, here.join(".d").to_str().unwrap());
        assert_eq!(volume("../d:/b").unwrap().source, here.parent().unwrap().join("d").to_str().unwrap());
        for (bad, message) in [
            ("data:/b", "named volumes"),
            ("/b", "named volumes"),
            ("", "named volumes"),
            ("/a:b", "must be absolute"),
            ("/a:/b:rshared", "invalid mode 'rshared'"),
            ("/a:/b:ro:x", "HOST:CONTAINER"),
        ] {
            let error = volume(bad).unwrap_err();
            assert!(error.contains(message), "{bad}: {error}");
        }
    }

    #[test]
    fn file_systems_in_memory_are_read_with_their_options() {
        let made = |options: &str| Ok(TmpfsMount { target: "/t".into(), options: options.into() });
        assert_eq!(tmpfs("/t"), made(""));
        assert_eq!(tmpfs("/t:size=64k,mode=1777"), made("size=64k,mode=1777"));
        assert!(tmpfs("t").is_err() && tmpfs("").is_err());
    }

    #[test]
    fn mounts_are_read_field_by_field() {
        let bind = Bind { source: "/a".into(), target: "/b".into(), read_only: true, create_source: false };
        assert_eq!(mount("type=bind,source=/a,target=/b,readonly"), Ok(Mount::Bind(bind.clone())));
        for (field, read_only) in
            [("ro=true,bind-propagation=rprivate", true), ("readonly=True", true), ("ReadOnly=T", true)]
                .into_iter()
                .chain([("readonly=0", false), ("ro=False", false), ("bind-recursive=enabled", false)])
        {
            let expected = Mount::Bind(Bind { read_only, ..bind.clone() });
            assert_eq!(mount(&format!("type=Bind,src=/a,dst=/b,{field}")), Ok(expected), "{field}");
        }
        let comma = Mount::Bind(Bind { source: "/a,b".into(), ..bind });
        assert_eq!(mount("type=bind,\"source=/a,b\",target=/b,ro"), Ok(comma));
        let options = "size=65536,mode=700".to_owned();
        assert_eq!(
            mount("type=tmpfs,destination=/t,tmpfs-size=64k,tmpfs-mode=700"),
            Ok(Mount::Tmpfs(TmpfsMount { target: "/t".into(), options }))
        );
        for (bad, message) in [
            ("source=a,target=/b", "named volumes"),
            ("type=bind,target=/b", "source is required"),
            ("type=bind,source=/a", "target is required"),
            ("type=npipe,source=/a,target=/b", "unknown mount type 'npipe'"),
            ("type=tmpfs,source=/a,target=/b", "no source"),
            ("type=bind,source=/a,target=/b,tmpfs-size=1m", "cannot mix"),
            ("type=bind,source=/a,target=/b,readonly=yes", "invalid value for readonly: yes"),
            ("type=bind,source=/a,target=/b,ro=", "invalid value for ro: "),
            ("type=bind,source=/a,target=/b,bind-nonrecursive", "always included"),
            ("type=tmpfs,target=/b,tmpfs-mode=9", "invalid value for tmpfs-mode: 9"),
            ("type=bind,source=/a,target=/b,huge=1", "unexpected key 'huge'"),
            ("type=bind,source,target=/b", "key=value"),
            ("type=bind,source=/a,target=/b,bind-propagation=shared", "do not propagate"),
        ] {
            let error = mount(bad).unwrap_err();
            assert!(error.contains(message), "{bad}: {error}");
        }
    }
}
