//! What the commands print: the steps that remain, as commands for a shell.

use std::path::{Path, PathBuf};

use quorate_flags::shell::{path, word};

use crate::cluster::Member;
use crate::folder::Folder;

/// A path below the folder, as a word that no command takes for a flag or looks up in `PATH`.
fn below(folder: &Folder, rest: &str) -> String {
    let below = folder.path.join(rest);
    match below.to_string_lossy().starts_with('-') {
        true => path(&Path::new(".").join(below)),
        false => path(&below),
    }
}

fn starts(folder: &Folder, members: &[Member]) -> String {
    let own = |member: &Member| below(folder, &format!("members/{}", member.name));
    if members[0].is_local() {
        let start =
            |it| format!("     quorate --config-file {0}/quorate.yml 2>{0}/log &\n", own(it));
        return members.iter().map(start).collect();
    }
    let copy = |it: &Member| {
        let host = if it.host.contains(':') { format!("[{}]", it.host) } else { it.host.clone() };
        format!("     scp -r {} {}\n", own(it), word(&format!("{host}:")))
    };
    let copies = String::from_iter(members.iter().map(copy));
    let (name, home) = (&members[0].name, folder.homes(&members[0]).0);
    let start = match members.iter().any(|it| folder.cluster.shares_host(it)) {
        true => format!(
            "     sudo -u quorate quorate --config-file {home}/quorate.yml\n\n   \
             Members that share a machine each have a folder in /etc/quorate and /var/lib/quorate.\n"
        ),
        false => "     sudo systemctl restart quorate\n\n   \
             The Debian package has started a cluster of its own. Before these commands, stop it and\n   \
             move its data away: sudo systemctl stop quorate && sudo mv /var/lib/quorate/member /var/lib/quorate/before\n"
            .to_owned(),
    };
    format!(
        "{copies}\n   Then, on the machine of {name}, and likewise for each member:\n\n     \
         sudo install -D -t {home} -g quorate -m 640 {name}/* && rm -r {name}\n     \
         sudo -u quorate quorate config check {home}/quorate.yml\n{start}"
    )
}

pub fn after_init(folder: &Folder) -> String {
    let [ca, prometheus, root] =
        ["ca", "prometheus", "clients/root/ctl.env"].map(|it| below(folder, it));
    format!(
        "\
Wrote {}. Keep {ca} private: whoever has its keys can issue any certificate.

1. Start the members. The first waits for the others.

{}
2. Start Prometheus, or copy its folder to where it runs.

     prometheus --config.file={prometheus}/prometheus.yml --storage.tsdb.path={prometheus}/data

3. Turn authentication on. Until then, every certificate may do everything.

     . {root}
     quorate ctl user add root --no-password
     quorate ctl auth enable
",
        folder.path.display(),
        starts(folder, &folder.cluster.members),
    )
}

pub fn after_client(folder: &Folder, name: &str) -> String {
    format!(
        "\
Wrote {}, for the user {name}. If that user is new, add it as root, with its rights:

     quorate ctl user add {name} --no-password
     quorate ctl role add {name}
     quorate ctl role grant-permission {name} readwrite /{name}/ --prefix
     quorate ctl user grant-role {name} {name}
",
        below(folder, &format!("clients/{name}"))
    )
}

pub fn after_member(folder: &Folder, member: &Member) -> String {
    let name = &member.name;
    format!(
        "\
Wrote {}.

1. Add the member as a learner. Its quorate.yml has to have the initial-cluster that this prints.

     quorate ctl member add {name} --learner --peer-urls={}

2. Start it.

{}
3. Once it has caught up, make it a voter: quorate ctl member promote ID

4. Add {} to the targets of Prometheus, and {} to the endpoints of your clients.
",
        below(folder, &format!("members/{name}")),
        word(&member.url(member.peer_port)),
        starts(folder, std::slice::from_ref(member)),
        member.address(member.metrics_port),
        member.url(member.client_port),
    )
}

/// The steps for a member that is in the cluster already, and keeps its data.
pub fn after_reissue(folder: &Folder, member: &Member, earlier: &Member) -> String {
    let (name, url) = (&member.name, member.url(member.peer_port));
    let own = below(folder, &format!("members/{name}"));
    let update = match url == earlier.url(earlier.peer_port) {
        true => String::new(),
        false => format!("- Run: quorate ctl member update ID --peer-urls={}\n", word(&url)),
    };
    let files = match member.is_local() {
        true => format!("Move `data` from its old folder into {own}"),
        false => format!("Copy the files over those in {}", folder.homes(member).0),
    };
    format!(
        "Wrote {own}, with new keys for the member {name}.\n\n{update}- Stop the member.\n- {files}.\n\
         - Start the member.\n\n\
         If {name} has lost its data instead, remove it from the cluster, and add it as a learner.\n"
    )
}

pub fn after_renewal(folder: &Folder, renewed: &[PathBuf]) -> String {
    let lines = String::from_iter(renewed.iter().map(|it| format!("Renewed {}\n", it.display())));
    lines
        + match folder.cluster.members.iter().all(Member::is_local) {
            true => {
                "The keys have not changed. Members use the new certificates within a second.\n"
            }
            false => {
                "The keys have not changed. Copy each certificate over the old one on its machine. \
                 Members use it within a second.\n"
            }
        }
}
