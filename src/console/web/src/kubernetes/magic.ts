// The first bytes of what kube-apiserver stores. The server decodes it, in src/inspect/kubernetes.

export const PROTOBUF_MAGIC = "k8s\0";
/** The tag "self-described CBOR". */
export const CBOR_MAGIC = "\xd9\xd9\xf7";
export const COMPRESSED_MAGIC = "\0k8s";
export const ENCRYPTED_MAGIC = "k8s:enc:";
