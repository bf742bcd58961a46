//! Checks that the kubeadm files cannot kill a member during a repair, allow a repair into a bare
//! mount point, or found a second cluster.

const MANIFEST: &str = include_str!("../../../deploy/kubeadm/etcd.yaml");
const FOR_INIT: &str = include_str!("../../../deploy/kubeadm/patches/etcd.yaml");
const FOR_EXISTING: &str = include_str!("../../../deploy/kubeadm/patches-existing/etcd.yaml");
const NO_FOUNDING: &str = r#"    - {name: QUORATE_ALLOW_NEW_CLUSTER, value: "false"}"#;

#[test]
fn the_manifest_and_the_patches_are_safe_for_repairs() {
    for text in [MANIFEST, FOR_INIT, FOR_EXISTING] {
        let probe = text.lines().skip_while(|line| line.trim() != "startupProbe:").nth(1);
        assert!(probe.is_some_and(|line| line.contains("path: /livez")), "{text}");
        assert!(text.contains(r#"- {name: QUORATE_AUTO_REPAIR_EMPTY, value: "false"}"#), "{text}");
        assert!(text.contains("/var/lib/etcd, mountPropagation: HostToContainer}"), "{text}");
    }
}

#[test]
fn only_the_patch_for_init_allows_a_new_cluster() {
    let settings = |text: &'static str| text.lines().filter(|it| !it.trim().starts_with('#'));
    assert!(MANIFEST.contains(NO_FOUNDING) && FOR_EXISTING.contains(NO_FOUNDING));
    assert!(settings(FOR_EXISTING).filter(|line| *line != NO_FOUNDING).eq(settings(FOR_INIT)));
}
