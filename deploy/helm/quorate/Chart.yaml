apiVersion: v2
name: quorate
description: A distributed key-value store that takes the place of etcd
type: application
version: 0.7.0
appVersion: 0.7.0
# The admission policy needs 1.30, and `ordinals` 1.27.
kubeVersion: ">=1.30.0-0"
