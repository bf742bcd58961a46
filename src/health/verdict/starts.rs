//! Checks what the members know against their own next start.

use super::Evidence;
use crate::Cluster;
use crate::problems::warning;

pub(super) fn obstacles(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let mut silent = Vec::new();
    for (member, _) in cluster.inside() {
        let Some(signs) = member.metrics.as_ref().map(|metrics| &metrics.signs) else {
            // etcd knows of no obstacle, but without metrics only an older version identifies it.
            silent.extend(member.program().is_none().then_some(member));
            continue;
        };
        let name = member.called();
        if signs.tls_files_unusable {
            let problem = warning(
                format!("{name} cannot read a changed TLS file"),
                "It would not start again. Its log has the reason. Write the correct file; no \
                 restart is needed.",
            );
            evidence.object(problem.of(member));
        }
        if signs.config_file_unusable {
            let problem = warning(
                format!("{name} cannot use its changed configuration file"),
                "Its earlier settings stay in force, but it would not start again. On its machine, \
                 `quorate config check FILE` says what is wrong. Correct the file, and reload it.",
            );
            evidence.object(problem.of(member));
        }
        if signs.limits.file_unusable {
            let problem = warning(
                format!("{name} cannot use its changed limits file"),
                "Its earlier rules stay in force, but it would not start again. Correct the file: \
                 the console's card on limits and the command below say what is wrong.",
            );
            evidence.object(problem.command("limit list").of(member));
        }
        if signs.would_force && cluster.members.len() > 1 {
            let problem = warning(
                format!("{name} would remove all other members at its next start"),
                "It has --force-new-cluster, and the file member/forced in its data directory was \
                 deleted. Remove the flag, and create that file again, empty.",
            );
            evidence.object(problem.of(member));
        } else if signs.is_forced && cluster.members.len() > 1 {
            let problem = warning(
                format!("{name} still runs with --force-new-cluster"),
                "Its next start ignores the flag, but etcd would obey it, and \
                 remove all other members. Remove the flag, and restart the member.",
            );
            evidence.refute(problem.of(member));
        }
    }
    evidence.unknown_for("there are no metrics from", silent);
}
