//! Reads etcd's command line from the manifest of a static pod, as kubeadm writes it.

use std::path::Path;

use quorate_config::yaml;
use serde_json::Value;

use super::Invocation;
use crate::report::{Stop, failed, not_made};

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub fn add(text: &str, invocation: &mut Invocation) -> Result<(), Stop> {
    let pod = &yaml::parse(text)?["spec"];
    let container = items(&pod["containers"]).find(|container| container["name"] == "etcd");
    let container =
        container.ok_or_else(|| failed("this is no pod with a container named etcd"))?;
    let unknown = |what: &str| not_made(format!("{what}: give the member's flags after --"));
    if !container["envFrom"].is_null() {
        return Err(unknown("only Kubernetes knows the values of envFrom"));
    }
    // The rehearsal runs on the host, where the volumes may have other paths.
    let mounts = Vec::from_iter(items(&container["volumeMounts"]).filter_map(|mount| {
        let volume = items(&pod["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        Some((mount["mountPath"].as_str()?, volume["hostPath"]["path"].as_str()?))
    }));
    let resolve = |value: &str, known: &Invocation| {
        let mut value = value.to_owned();
        for (name, set) in &known.env {
            value = value.replace(&format!("$({name})"), set);
        }
        if value.contains("$(") {
            return Err(unknown("a setting refers to a variable whose value is not in the file"));
        }
        let around = mounts.iter().filter(|(inside, _)| Path::new(&value).starts_with(inside));
        Ok(match around.max_by_key(|(inside, _)| inside.len()) {
            Some((inside, host)) => value.replacen(inside.trim_end_matches('/'), host, 1),
            None => value,
        })
    };
    for variable in items(&container["env"]) {
        let name = text_of(&variable["name"]);
        if !variable["value"].is_null() {
            let value = resolve(&text_of(&variable["value"]), invocation)?;
            invocation.env.insert(name, value);
        } else if name.starts_with("ETCD_") && !variable["valueFrom"].is_null() {
            return Err(unknown(&format!("only Kubernetes knows the value of {name}")));
        }
    }
    if container["command"][0].as_str().is_some_and(|program| !program.ends_with("etcd")) {
        return Err(unknown("the container does not run etcd directly"));
    }
    let mut words = Vec::new();
    for word in items(&container["command"]).chain(items(&container["args"])).map(text_of) {
        words.push(match word.split_once('=').filter(|_| word.starts_with('-')) {
            Some((flag, value)) => format!("{flag}={}", resolve(value, invocation)?),
            None => resolve(&word, invocation)?,
        });
    }
    invocation.add_flags(&words);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Status;

    const POD: &str = "
spec:
  containers:
  - name: etcd
    command: [etcd, --data-dir=/var/lib/etcd, --wal-dir=/var/lib/etcd2, --name=$(NODE)]
    env: [{name: NODE, value: n1}]
    volumeMounts: [{name: data, mountPath: /var/lib/etcd}]
  volumes: [{name: data, hostPath: {path: /mnt/etcd}}]
";

    #[test]
    fn paths_are_those_of_the_host_and_unknown_values_are_not_guessed() {
        let mut read = Invocation::default();
        add(POD, &mut read).unwrap();
        assert_eq!(read.flags, ["--data-dir=/mnt/etcd", "--wal-dir=/var/lib/etcd2", "--name=n1"]);
        let status = |text: &str| add(text, &mut Invocation::default()).unwrap_err().status;
        assert_eq!(status(&POD.replace("value: n1", "valueFrom: {}")), Status::NotMade);
        assert_eq!(status(&POD.replace("[etcd,", "[sh,")), Status::NotMade);
        assert_eq!(status("name: etcd"), Status::Failed);
    }
}
