"""A model of each deployer. It follows what the deployer's source does, and has none of its code."""

from cases.bitnami import Bitnami
from cases.cozystack import Cozystack
from cases.etcd_manager import EtcdManager
from cases.etcd_operator import EtcdOperator
from cases.hypershift import HyperShift
from cases.k0smotron import K0smotron
from cases.kubespray import Kubespray
from cases.rke2 import Rke2
from cases.talos import Talos
from cases.testcontainers import Testcontainers
from deployer import Deployer

DEPLOYERS: dict[str, type[Deployer]] = {
    "talos": Talos,
    "rke2": Rke2,
    "kubespray": Kubespray,
    "etcd-manager": EtcdManager,
    "etcd-operator": EtcdOperator,
    "cozystack": Cozystack,
    "k0smotron": K0smotron,
    "hypershift": HyperShift,
    "bitnami": Bitnami,
    "testcontainers": Testcontainers,
}
