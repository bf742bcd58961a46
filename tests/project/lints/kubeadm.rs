//! The files for kubeadm must neither kill a repair nor allow one into a bare mount point.

#[test]
fn the_manifest_and_the_patch_are_safe_for_repairs() {
    for text in [
        include_str!("../../../deploy/kubeadm/etcd.yaml"),
        include_str!("../../../deploy/kubeadm/patches/etcd.yaml"),
    ] {
        let probe = text.lines().skip_while(|line| line.trim() != "startupProbe:").nth(1);
        assert!(probe.is_some_and(|line| line.contains("path: /livez")), "{text}");
        assert!(text.contains(r#"- {name: QUORATE_AUTO_REPAIR_EMPTY, value: "false"}"#), "{text}");
    }
}
