//! Checks that gRPC methods and field numbers stay compatible, including those of Quorate's own
//! services, whose Rust types may change. `descriptors.bin` is the last release's copy of
//! `src/proto/generated/descriptors.bin`.

use std::collections::BTreeSet;

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

fn add_types(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    all: &mut BTreeSet<String>,
) {
    for message in messages {
        let scope = format!("{scope}.{}", message.name());
        all.extend(message.field.iter().map(|field| format!("{scope} {field:?}")));
        add_types(&scope, &message.nested_type, &message.enum_type, all);
    }
    for named in enums {
        all.extend(named.value.iter().map(|value| format!("{scope}.{} {value:?}", named.name())));
    }
}

fn declarations(descriptors: &[u8]) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for file in FileDescriptorSet::decode(descriptors).expect("descriptors").file {
        add_types(file.package(), &file.message_type, &file.enum_type, &mut all);
        for service in &file.service {
            let scope = format!("{}.{}", file.package(), service.name());
            all.extend(service.method.iter().map(|method| format!("{scope} {method:?}")));
        }
    }
    all
}

#[test]
fn methods_and_fields_stay() {
    let released = declarations(include_bytes!("descriptors.bin"));
    assert!(released.iter().any(|line| line.starts_with("quoratepb.Inspect ")));
    assert_eq!(&released - &declarations(quorate_proto::DESCRIPTORS), BTreeSet::new());
}
