apiVersion: v2
name: quorate
description: A distributed key-value store that takes the place of etcd
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.23.0-0"
