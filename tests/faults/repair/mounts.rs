//! Tests data volumes that are mounted late. The tests simulate a mount by retargeting a symlink at
//! the data path.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use quorate_core::repair::mounts::Mount;
use quorate_storage::disk::{OsDisk, mounts};

use super::rollback::c_records_progress;
use super::*;
use crate::kit::process::files;
use crate::kit::rig;
use crate::kit::tmpfs::Tmpfs;

const MOVED: &str = "no longer leads to the directory that this member has open";

fn mount(member: &Member, volume: &Path) {
    let (volume, link) = (member.dir.join(volume), member.dir.join("link"));
    fs::create_dir_all(&volume).unwrap();
    symlink(volume, &link).unwrap();
    fs::rename(link, &member.data).unwrap();
}

#[test]
fn late_mounts_on_one_member_after_the_other_lose_no_write() {
    needs::require!(Slow);
    rig::run(async {
        let (volume, bare) = (Path::new("volume"), Path::new("bare"));
        let mut cluster = Cluster::prepare(Program::Quorate, 3, direct("redb"));
        cluster.members.iter().for_each(|member| mount(member, volume));
        cluster.heal();
        fill(&cluster).await;
        for node in [A, B, C] {
            restart_with(&mut cluster, node, |member| mount(member, bare)).await;
            is_repaired(&mut cluster, node, 1).await;
            put(&cluster, node, &format!("hidden-{node}")).await;

            let on_volume = cluster.members[node].dir.join(volume);
            let before = files(&on_volume);
            mount(&cluster.members[node], volume);
            gives_up(&mut cluster, node, MOVED).await;
            assert!(files(&on_volume) == before, "the member has written to the volume");
            cluster.run(node);
            is_repaired(&mut cluster, node, 2).await;
        }
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        cluster.heal();
        for node in [A, B, C] {
            assert!(has(&cluster, node, &format!("hidden-{node}")).await);
        }
    });
}

#[test]
fn a_member_waits_for_its_volume_unless_a_flag_overrides_that() {
    needs::require!(Slow);
    rig::run(async {
        let volume = tempfile::tempdir_in(needs::disk()).unwrap();
        let bare = Path::new("bare");
        if mounts(&OsDisk, volume.path(), volume.path()).unwrap().data == Mount::Volume {
            return needs::forbidden("TMPDIR is not on the root file system");
        }
        let Some(_mounted) = Tmpfs::mount(volume.path(), 300) else { return };
        // Without its volume, the member's directory has to be on the root file system.
        let mut options = direct("redb");
        options.is_on_disk = true;
        let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
        mount(&cluster.members[B], volume.path());
        cluster.heal();
        fill(&cluster).await;
        c_records_progress(&cluster, B).await;
        // Both peers know it from their disks.
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        [A, C].into_iter().for_each(|node| cluster.run(node));
        all_agree(&cluster).await;

        mount(&cluster.members[B], bare);
        cluster.run_until(B, "waiting for the volume of this member").await;
        mount(&cluster.members[B], volume.path());
        gives_up(&mut cluster, B, MOVED).await;
        cluster.run(B);
        is_repaired(&mut cluster, B, 0).await;

        cluster.members[B].args.push("--auto-repair-unmounted".to_owned());
        restart_with(&mut cluster, B, |member| mount(member, bare)).await;
        is_repaired(&mut cluster, B, 1).await;
    });
}

#[test]
fn without_the_repair_of_empty_directories_damage_is_still_repaired() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        cluster.members[B].env.push(("QUORATE_AUTO_REPAIR_EMPTY", "false".into()));
        restart_with(&mut cluster, B, faults::flip_entry).await;
        is_repaired(&mut cluster, B, 1).await;
        restart_with(&mut cluster, B, faults::wipe).await;
        let said = gives_up(&mut cluster, B, "--auto-repair-empty is false").await;
        assert!(said.contains("has already been bootstrapped"), "{said}");
        assert!(files(&cluster.members[B].data).is_empty());
    });
}
