const AUTHPB_PERMISSION_TYPE: &[(&str, i32)] = &[("READ", 0), ("WRITE", 1), ("READWRITE", 2)];
const MVCCPB_EVENT_EVENT_TYPE: &[(&str, i32)] = &[("PUT", 0), ("DELETE", 1)];
const ETCDSERVERPB_ALARM_TYPE: &[(&str, i32)] = &[("NONE", 0), ("NOSPACE", 1), ("CORRUPT", 2)];
const ETCDSERVERPB_RANGE_REQUEST_SORT_ORDER: &[(&str, i32)] = &[("NONE", 0), ("ASCEND", 1), ("DESCEND", 2)];
const ETCDSERVERPB_RANGE_REQUEST_SORT_TARGET: &[(&str, i32)] = &[("KEY", 0), ("VERSION", 1), ("CREATE", 2), ("MOD", 3), ("VALUE", 4)];
const ETCDSERVERPB_COMPARE_COMPARE_RESULT: &[(&str, i32)] = &[("EQUAL", 0), ("GREATER", 1), ("LESS", 2), ("NOT_EQUAL", 3)];
const ETCDSERVERPB_COMPARE_COMPARE_TARGET: &[(&str, i32)] = &[("VERSION", 0), ("CREATE", 1), ("MOD", 2), ("VALUE", 3), ("LEASE", 4)];
const ETCDSERVERPB_WATCH_CREATE_REQUEST_FILTER_TYPE: &[(&str, i32)] = &[("NOPUT", 0), ("NODELETE", 1)];
const ETCDSERVERPB_ALARM_REQUEST_ALARM_ACTION: &[(&str, i32)] = &[("GET", 0), ("ACTIVATE", 1), ("DEACTIVATE", 2)];
const ETCDSERVERPB_DOWNGRADE_REQUEST_DOWNGRADE_ACTION: &[(&str, i32)] = &[("VALIDATE", 0), ("ENABLE", 1), ("CANCEL", 2)];
impl Json for crate::authpb::UserAddOptions {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.no_password { out.boolean("no_password", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "no_password" | "noPassword" => if input.first(seen, 0, name)? { self.no_password = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::authpb::User {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
if !self.password.is_empty() { out.bytes("password", &self.password); }
out.list_of_string("roles", &self.roles);
if let Some(value) = &self.options { out.message("options", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
"password" => if input.first(seen, 1, name)? { self.password = input.bytes(name)?; }
"roles" => if input.first(seen, 2, name)? { input.list(|input| { self.roles.push(input.string("roles")?); Ok(()) })?; }
"options" => if input.first(seen, 3, name)? { input.message(self.options.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::authpb::Permission {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.perm_type != 0 { out.enumeration("permType", AUTHPB_PERMISSION_TYPE, self.perm_type); }
if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "permType" => if input.first(seen, 0, name)? { if let Some(v) = input.enumeration(name, AUTHPB_PERMISSION_TYPE)? { self.perm_type = v; } }
"key" => if input.first(seen, 1, name)? { self.key = input.bytes(name)?; }
"range_end" | "rangeEnd" => if input.first(seen, 2, name)? { self.range_end = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::authpb::Role {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
out.messages("keyPermission", &self.key_permission);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
"keyPermission" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.key_permission.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::mvccpb::Event {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.r#type != 0 { out.enumeration("type", MVCCPB_EVENT_EVENT_TYPE, self.r#type); }
if let Some(value) = &self.kv { out.message("kv", value); }
if let Some(value) = &self.prev_kv { out.message("prev_kv", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "type" => if input.first(seen, 0, name)? { if let Some(v) = input.enumeration(name, MVCCPB_EVENT_EVENT_TYPE)? { self.r#type = v; } }
"kv" => if input.first(seen, 1, name)? { input.message(self.kv.get_or_insert_default())?; }
"prev_kv" | "prevKv" => if input.first(seen, 2, name)? { input.message(self.prev_kv.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::ResponseHeader {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.cluster_id != 0 { out.uint64("cluster_id", self.cluster_id); }
if self.member_id != 0 { out.uint64("member_id", self.member_id); }
if self.revision != 0 { out.int64("revision", self.revision); }
if self.raft_term != 0 { out.uint64("raft_term", self.raft_term); }
if self.leader_id != 0 { out.uint64("leader_id", self.leader_id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "cluster_id" | "clusterId" => if input.first(seen, 0, name)? { self.cluster_id = input.uint64(name)?; }
"member_id" | "memberId" => if input.first(seen, 1, name)? { self.member_id = input.uint64(name)?; }
"revision" => if input.first(seen, 2, name)? { self.revision = input.int64(name)?; }
"raft_term" | "raftTerm" => if input.first(seen, 3, name)? { self.raft_term = input.uint64(name)?; }
"leader_id" | "leaderId" => if input.first(seen, 4, name)? { self.leader_id = input.uint64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::RangeRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
if self.limit != 0 { out.int64("limit", self.limit); }
if self.revision != 0 { out.int64("revision", self.revision); }
if self.sort_order != 0 { out.enumeration("sort_order", ETCDSERVERPB_RANGE_REQUEST_SORT_ORDER, self.sort_order); }
if self.sort_target != 0 { out.enumeration("sort_target", ETCDSERVERPB_RANGE_REQUEST_SORT_TARGET, self.sort_target); }
if self.serializable { out.boolean("serializable", true); }
if self.keys_only { out.boolean("keys_only", true); }
if self.count_only { out.boolean("count_only", true); }
if self.min_mod_revision != 0 { out.int64("min_mod_revision", self.min_mod_revision); }
if self.max_mod_revision != 0 { out.int64("max_mod_revision", self.max_mod_revision); }
if self.min_create_revision != 0 { out.int64("min_create_revision", self.min_create_revision); }
if self.max_create_revision != 0 { out.int64("max_create_revision", self.max_create_revision); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "key" => if input.first(seen, 0, name)? { self.key = input.bytes(name)?; }
"range_end" | "rangeEnd" => if input.first(seen, 1, name)? { self.range_end = input.bytes(name)?; }
"limit" => if input.first(seen, 2, name)? { self.limit = input.int64(name)?; }
"revision" => if input.first(seen, 3, name)? { self.revision = input.int64(name)?; }
"sort_order" | "sortOrder" => if input.first(seen, 4, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_RANGE_REQUEST_SORT_ORDER)? { self.sort_order = v; } }
"sort_target" | "sortTarget" => if input.first(seen, 5, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_RANGE_REQUEST_SORT_TARGET)? { self.sort_target = v; } }
"serializable" => if input.first(seen, 6, name)? { self.serializable = input.boolean(name)?; }
"keys_only" | "keysOnly" => if input.first(seen, 7, name)? { self.keys_only = input.boolean(name)?; }
"count_only" | "countOnly" => if input.first(seen, 8, name)? { self.count_only = input.boolean(name)?; }
"min_mod_revision" | "minModRevision" => if input.first(seen, 9, name)? { self.min_mod_revision = input.int64(name)?; }
"max_mod_revision" | "maxModRevision" => if input.first(seen, 10, name)? { self.max_mod_revision = input.int64(name)?; }
"min_create_revision" | "minCreateRevision" => if input.first(seen, 11, name)? { self.min_create_revision = input.int64(name)?; }
"max_create_revision" | "maxCreateRevision" => if input.first(seen, 12, name)? { self.max_create_revision = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::RangeResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("kvs", &self.kvs);
if self.more { out.boolean("more", true); }
if self.count != 0 { out.int64("count", self.count); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"kvs" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.kvs.push(item); Ok(()) })?; }
"more" => if input.first(seen, 2, name)? { self.more = input.boolean(name)?; }
"count" => if input.first(seen, 3, name)? { self.count = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::RangeStreamResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.range_response { out.message("range_response", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "range_response" | "rangeResponse" => if input.first(seen, 0, name)? { input.message(self.range_response.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::PutRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.value.is_empty() { out.bytes("value", &self.value); }
if self.lease != 0 { out.int64("lease", self.lease); }
if self.prev_kv { out.boolean("prev_kv", true); }
if self.ignore_value { out.boolean("ignore_value", true); }
if self.ignore_lease { out.boolean("ignore_lease", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "key" => if input.first(seen, 0, name)? { self.key = input.bytes(name)?; }
"value" => if input.first(seen, 1, name)? { self.value = input.bytes(name)?; }
"lease" => if input.first(seen, 2, name)? { self.lease = input.int64(name)?; }
"prev_kv" | "prevKv" => if input.first(seen, 3, name)? { self.prev_kv = input.boolean(name)?; }
"ignore_value" | "ignoreValue" => if input.first(seen, 4, name)? { self.ignore_value = input.boolean(name)?; }
"ignore_lease" | "ignoreLease" => if input.first(seen, 5, name)? { self.ignore_lease = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::PutResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if let Some(value) = &self.prev_kv { out.message("prev_kv", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"prev_kv" | "prevKv" => if input.first(seen, 1, name)? { input.message(self.prev_kv.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DeleteRangeRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
if self.prev_kv { out.boolean("prev_kv", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "key" => if input.first(seen, 0, name)? { self.key = input.bytes(name)?; }
"range_end" | "rangeEnd" => if input.first(seen, 1, name)? { self.range_end = input.bytes(name)?; }
"prev_kv" | "prevKv" => if input.first(seen, 2, name)? { self.prev_kv = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DeleteRangeResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.deleted != 0 { out.int64("deleted", self.deleted); }
out.messages("prev_kvs", &self.prev_kvs);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"deleted" => if input.first(seen, 1, name)? { self.deleted = input.int64(name)?; }
"prev_kvs" | "prevKvs" => if input.first(seen, 2, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.prev_kvs.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::RequestOp {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(crate::etcdserverpb::request_op::Request::RequestRange(value)) = &self.request { out.message("request_range", value); }
if let Some(crate::etcdserverpb::request_op::Request::RequestPut(value)) = &self.request { out.message("request_put", value); }
if let Some(crate::etcdserverpb::request_op::Request::RequestDeleteRange(value)) = &self.request { out.message("request_delete_range", value); }
if let Some(crate::etcdserverpb::request_op::Request::RequestTxn(value)) = &self.request { out.message("request_txn", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "request_range" | "requestRange" => if input.first(seen, 0, name)? { input.alone(self.request.is_some(), "etcdserverpb.RequestOp.request", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request = Some(crate::etcdserverpb::request_op::Request::RequestRange(value)); }
"request_put" | "requestPut" => if input.first(seen, 1, name)? { input.alone(self.request.is_some(), "etcdserverpb.RequestOp.request", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request = Some(crate::etcdserverpb::request_op::Request::RequestPut(value)); }
"request_delete_range" | "requestDeleteRange" => if input.first(seen, 2, name)? { input.alone(self.request.is_some(), "etcdserverpb.RequestOp.request", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request = Some(crate::etcdserverpb::request_op::Request::RequestDeleteRange(value)); }
"request_txn" | "requestTxn" => if input.first(seen, 3, name)? { input.alone(self.request.is_some(), "etcdserverpb.RequestOp.request", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request = Some(crate::etcdserverpb::request_op::Request::RequestTxn(value)); }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::ResponseOp {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(crate::etcdserverpb::response_op::Response::ResponseRange(value)) = &self.response { out.message("response_range", value); }
if let Some(crate::etcdserverpb::response_op::Response::ResponsePut(value)) = &self.response { out.message("response_put", value); }
if let Some(crate::etcdserverpb::response_op::Response::ResponseDeleteRange(value)) = &self.response { out.message("response_delete_range", value); }
if let Some(crate::etcdserverpb::response_op::Response::ResponseTxn(value)) = &self.response { out.message("response_txn", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "response_range" | "responseRange" => if input.first(seen, 0, name)? { input.alone(self.response.is_some(), "etcdserverpb.ResponseOp.response", name)?; let mut value = Default::default(); input.message(&mut value)?; self.response = Some(crate::etcdserverpb::response_op::Response::ResponseRange(value)); }
"response_put" | "responsePut" => if input.first(seen, 1, name)? { input.alone(self.response.is_some(), "etcdserverpb.ResponseOp.response", name)?; let mut value = Default::default(); input.message(&mut value)?; self.response = Some(crate::etcdserverpb::response_op::Response::ResponsePut(value)); }
"response_delete_range" | "responseDeleteRange" => if input.first(seen, 2, name)? { input.alone(self.response.is_some(), "etcdserverpb.ResponseOp.response", name)?; let mut value = Default::default(); input.message(&mut value)?; self.response = Some(crate::etcdserverpb::response_op::Response::ResponseDeleteRange(value)); }
"response_txn" | "responseTxn" => if input.first(seen, 3, name)? { input.alone(self.response.is_some(), "etcdserverpb.ResponseOp.response", name)?; let mut value = Default::default(); input.message(&mut value)?; self.response = Some(crate::etcdserverpb::response_op::Response::ResponseTxn(value)); }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::Compare {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.result != 0 { out.enumeration("result", ETCDSERVERPB_COMPARE_COMPARE_RESULT, self.result); }
if self.target != 0 { out.enumeration("target", ETCDSERVERPB_COMPARE_COMPARE_TARGET, self.target); }
if !self.key.is_empty() { out.bytes("key", &self.key); }
if let Some(crate::etcdserverpb::compare::TargetUnion::Version(value)) = &self.target_union { out.int64("version", *value); }
if let Some(crate::etcdserverpb::compare::TargetUnion::CreateRevision(value)) = &self.target_union { out.int64("create_revision", *value); }
if let Some(crate::etcdserverpb::compare::TargetUnion::ModRevision(value)) = &self.target_union { out.int64("mod_revision", *value); }
if let Some(crate::etcdserverpb::compare::TargetUnion::Value(value)) = &self.target_union { out.bytes("value", value); }
if let Some(crate::etcdserverpb::compare::TargetUnion::Lease(value)) = &self.target_union { out.int64("lease", *value); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "result" => if input.first(seen, 0, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_COMPARE_COMPARE_RESULT)? { self.result = v; } }
"target" => if input.first(seen, 1, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_COMPARE_COMPARE_TARGET)? { self.target = v; } }
"key" => if input.first(seen, 2, name)? { self.key = input.bytes(name)?; }
"version" => if input.first(seen, 3, name)? { input.alone(self.target_union.is_some(), "etcdserverpb.Compare.target_union", name)?; let value = input.int64(name)?; self.target_union = Some(crate::etcdserverpb::compare::TargetUnion::Version(value)); }
"create_revision" | "createRevision" => if input.first(seen, 4, name)? { input.alone(self.target_union.is_some(), "etcdserverpb.Compare.target_union", name)?; let value = input.int64(name)?; self.target_union = Some(crate::etcdserverpb::compare::TargetUnion::CreateRevision(value)); }
"mod_revision" | "modRevision" => if input.first(seen, 5, name)? { input.alone(self.target_union.is_some(), "etcdserverpb.Compare.target_union", name)?; let value = input.int64(name)?; self.target_union = Some(crate::etcdserverpb::compare::TargetUnion::ModRevision(value)); }
"value" => if input.first(seen, 6, name)? { input.alone(self.target_union.is_some(), "etcdserverpb.Compare.target_union", name)?; let value = input.bytes(name)?; self.target_union = Some(crate::etcdserverpb::compare::TargetUnion::Value(value)); }
"lease" => if input.first(seen, 7, name)? { input.alone(self.target_union.is_some(), "etcdserverpb.Compare.target_union", name)?; let value = input.int64(name)?; self.target_union = Some(crate::etcdserverpb::compare::TargetUnion::Lease(value)); }
"range_end" | "rangeEnd" => if input.first(seen, 8, name)? { self.range_end = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::TxnRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; out.messages("compare", &self.compare);
out.messages("success", &self.success);
out.messages("failure", &self.failure);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "compare" => if input.first(seen, 0, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.compare.push(item); Ok(()) })?; }
"success" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.success.push(item); Ok(()) })?; }
"failure" => if input.first(seen, 2, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.failure.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::TxnResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.succeeded { out.boolean("succeeded", true); }
out.messages("responses", &self.responses);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"succeeded" => if input.first(seen, 1, name)? { self.succeeded = input.boolean(name)?; }
"responses" => if input.first(seen, 2, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.responses.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::CompactionRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.revision != 0 { out.int64("revision", self.revision); }
if self.physical { out.boolean("physical", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "revision" => if input.first(seen, 0, name)? { self.revision = input.int64(name)?; }
"physical" => if input.first(seen, 1, name)? { self.physical = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::WatchRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(crate::etcdserverpb::watch_request::RequestUnion::CreateRequest(value)) = &self.request_union { out.message("create_request", value); }
if let Some(crate::etcdserverpb::watch_request::RequestUnion::CancelRequest(value)) = &self.request_union { out.message("cancel_request", value); }
if let Some(crate::etcdserverpb::watch_request::RequestUnion::ProgressRequest(value)) = &self.request_union { out.message("progress_request", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "create_request" | "createRequest" => if input.first(seen, 0, name)? { input.alone(self.request_union.is_some(), "etcdserverpb.WatchRequest.request_union", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request_union = Some(crate::etcdserverpb::watch_request::RequestUnion::CreateRequest(value)); }
"cancel_request" | "cancelRequest" => if input.first(seen, 1, name)? { input.alone(self.request_union.is_some(), "etcdserverpb.WatchRequest.request_union", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request_union = Some(crate::etcdserverpb::watch_request::RequestUnion::CancelRequest(value)); }
"progress_request" | "progressRequest" => if input.first(seen, 2, name)? { input.alone(self.request_union.is_some(), "etcdserverpb.WatchRequest.request_union", name)?; let mut value = Default::default(); input.message(&mut value)?; self.request_union = Some(crate::etcdserverpb::watch_request::RequestUnion::ProgressRequest(value)); }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::WatchCreateRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
if self.start_revision != 0 { out.int64("start_revision", self.start_revision); }
if self.progress_notify { out.boolean("progress_notify", true); }
out.list_of_enumeration("filters", ETCDSERVERPB_WATCH_CREATE_REQUEST_FILTER_TYPE, &self.filters);
if self.prev_kv { out.boolean("prev_kv", true); }
if self.watch_id != 0 { out.int64("watch_id", self.watch_id); }
if self.fragment { out.boolean("fragment", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "key" => if input.first(seen, 0, name)? { self.key = input.bytes(name)?; }
"range_end" | "rangeEnd" => if input.first(seen, 1, name)? { self.range_end = input.bytes(name)?; }
"start_revision" | "startRevision" => if input.first(seen, 2, name)? { self.start_revision = input.int64(name)?; }
"progress_notify" | "progressNotify" => if input.first(seen, 3, name)? { self.progress_notify = input.boolean(name)?; }
"filters" => if input.first(seen, 4, name)? { input.list(|input| { self.filters.extend(input.enumeration("filters", ETCDSERVERPB_WATCH_CREATE_REQUEST_FILTER_TYPE)?); Ok(()) })?; }
"prev_kv" | "prevKv" => if input.first(seen, 5, name)? { self.prev_kv = input.boolean(name)?; }
"watch_id" | "watchId" => if input.first(seen, 6, name)? { self.watch_id = input.int64(name)?; }
"fragment" => if input.first(seen, 7, name)? { self.fragment = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::WatchCancelRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.watch_id != 0 { out.int64("watch_id", self.watch_id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "watch_id" | "watchId" => if input.first(seen, 0, name)? { self.watch_id = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::WatchResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.watch_id != 0 { out.int64("watch_id", self.watch_id); }
if self.created { out.boolean("created", true); }
if self.canceled { out.boolean("canceled", true); }
if self.compact_revision != 0 { out.int64("compact_revision", self.compact_revision); }
if !self.cancel_reason.is_empty() { out.string("cancel_reason", &self.cancel_reason); }
if self.fragment { out.boolean("fragment", true); }
out.messages("events", &self.events);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"watch_id" | "watchId" => if input.first(seen, 1, name)? { self.watch_id = input.int64(name)?; }
"created" => if input.first(seen, 2, name)? { self.created = input.boolean(name)?; }
"canceled" => if input.first(seen, 3, name)? { self.canceled = input.boolean(name)?; }
"compact_revision" | "compactRevision" => if input.first(seen, 4, name)? { self.compact_revision = input.int64(name)?; }
"cancel_reason" | "cancelReason" => if input.first(seen, 5, name)? { self.cancel_reason = input.string(name)?; }
"fragment" => if input.first(seen, 6, name)? { self.fragment = input.boolean(name)?; }
"events" => if input.first(seen, 7, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.events.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseGrantRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.ttl != 0 { out.int64("TTL", self.ttl); }
if self.id != 0 { out.int64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "TTL" => if input.first(seen, 0, name)? { self.ttl = input.int64(name)?; }
"ID" => if input.first(seen, 1, name)? { self.id = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseGrantResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.id != 0 { out.int64("ID", self.id); }
if self.ttl != 0 { out.int64("TTL", self.ttl); }
if !self.error.is_empty() { out.string("error", &self.error); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"ID" => if input.first(seen, 1, name)? { self.id = input.int64(name)?; }
"TTL" => if input.first(seen, 2, name)? { self.ttl = input.int64(name)?; }
"error" => if input.first(seen, 3, name)? { self.error = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseRevokeRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.int64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseCheckpoint {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.int64("ID", self.id); }
if self.remaining_ttl != 0 { out.int64("remaining_TTL", self.remaining_ttl); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.int64(name)?; }
"remaining_TTL" | "remainingTTL" => if input.first(seen, 1, name)? { self.remaining_ttl = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseCheckpointRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; out.messages("checkpoints", &self.checkpoints);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "checkpoints" => if input.first(seen, 0, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.checkpoints.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseKeepAliveRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.int64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseKeepAliveResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.id != 0 { out.int64("ID", self.id); }
if self.ttl != 0 { out.int64("TTL", self.ttl); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"ID" => if input.first(seen, 1, name)? { self.id = input.int64(name)?; }
"TTL" => if input.first(seen, 2, name)? { self.ttl = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseTimeToLiveRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.int64("ID", self.id); }
if self.keys { out.boolean("keys", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.int64(name)?; }
"keys" => if input.first(seen, 1, name)? { self.keys = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseTimeToLiveResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.id != 0 { out.int64("ID", self.id); }
if self.ttl != 0 { out.int64("TTL", self.ttl); }
if self.granted_ttl != 0 { out.int64("grantedTTL", self.granted_ttl); }
out.list_of_bytes("keys", &self.keys);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"ID" => if input.first(seen, 1, name)? { self.id = input.int64(name)?; }
"TTL" => if input.first(seen, 2, name)? { self.ttl = input.int64(name)?; }
"grantedTTL" => if input.first(seen, 3, name)? { self.granted_ttl = input.int64(name)?; }
"keys" => if input.first(seen, 4, name)? { input.list(|input| { self.keys.push(input.bytes("keys")?); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseStatus {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.int64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseLeasesResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("leases", &self.leases);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"leases" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.leases.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::Member {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.uint64("ID", self.id); }
if !self.name.is_empty() { out.string("name", &self.name); }
out.list_of_string("peerURLs", &self.peer_ur_ls);
out.list_of_string("clientURLs", &self.client_ur_ls);
if self.is_learner { out.boolean("isLearner", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.uint64(name)?; }
"name" => if input.first(seen, 1, name)? { self.name = input.string(name)?; }
"peerURLs" => if input.first(seen, 2, name)? { input.list(|input| { self.peer_ur_ls.push(input.string("peerURLs")?); Ok(()) })?; }
"clientURLs" => if input.first(seen, 3, name)? { input.list(|input| { self.client_ur_ls.push(input.string("clientURLs")?); Ok(()) })?; }
"isLearner" => if input.first(seen, 4, name)? { self.is_learner = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberAddRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; out.list_of_string("peerURLs", &self.peer_ur_ls);
if self.is_learner { out.boolean("isLearner", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "peerURLs" => if input.first(seen, 0, name)? { input.list(|input| { self.peer_ur_ls.push(input.string("peerURLs")?); Ok(()) })?; }
"isLearner" => if input.first(seen, 1, name)? { self.is_learner = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberAddResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if let Some(value) = &self.member { out.message("member", value); }
out.messages("members", &self.members);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"member" => if input.first(seen, 1, name)? { input.message(self.member.get_or_insert_default())?; }
"members" => if input.first(seen, 2, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.members.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberRemoveRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.uint64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.uint64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberRemoveResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("members", &self.members);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"members" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.members.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberUpdateRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.uint64("ID", self.id); }
out.list_of_string("peerURLs", &self.peer_ur_ls);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.uint64(name)?; }
"peerURLs" => if input.first(seen, 1, name)? { input.list(|input| { self.peer_ur_ls.push(input.string("peerURLs")?); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberUpdateResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("members", &self.members);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"members" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.members.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberListRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.linearizable { out.boolean("linearizable", true); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "linearizable" => if input.first(seen, 0, name)? { self.linearizable = input.boolean(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberListResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("members", &self.members);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"members" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.members.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberPromoteRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.id != 0 { out.uint64("ID", self.id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "ID" => if input.first(seen, 0, name)? { self.id = input.uint64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MemberPromoteResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("members", &self.members);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"members" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.members.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AlarmRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.action != 0 { out.enumeration("action", ETCDSERVERPB_ALARM_REQUEST_ALARM_ACTION, self.action); }
if self.member_id != 0 { out.uint64("memberID", self.member_id); }
if self.alarm != 0 { out.enumeration("alarm", ETCDSERVERPB_ALARM_TYPE, self.alarm); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "action" => if input.first(seen, 0, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_ALARM_REQUEST_ALARM_ACTION)? { self.action = v; } }
"memberID" => if input.first(seen, 1, name)? { self.member_id = input.uint64(name)?; }
"alarm" => if input.first(seen, 2, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_ALARM_TYPE)? { self.alarm = v; } }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AlarmMember {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.member_id != 0 { out.uint64("memberID", self.member_id); }
if self.alarm != 0 { out.enumeration("alarm", ETCDSERVERPB_ALARM_TYPE, self.alarm); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "memberID" => if input.first(seen, 0, name)? { self.member_id = input.uint64(name)?; }
"alarm" => if input.first(seen, 1, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_ALARM_TYPE)? { self.alarm = v; } }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AlarmResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("alarms", &self.alarms);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"alarms" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.alarms.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::StatusResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if !self.version.is_empty() { out.string("version", &self.version); }
if self.db_size != 0 { out.int64("dbSize", self.db_size); }
if self.leader != 0 { out.uint64("leader", self.leader); }
if self.raft_index != 0 { out.uint64("raftIndex", self.raft_index); }
if self.raft_term != 0 { out.uint64("raftTerm", self.raft_term); }
if self.raft_applied_index != 0 { out.uint64("raftAppliedIndex", self.raft_applied_index); }
out.list_of_string("errors", &self.errors);
if self.db_size_in_use != 0 { out.int64("dbSizeInUse", self.db_size_in_use); }
if self.is_learner { out.boolean("isLearner", true); }
if !self.storage_version.is_empty() { out.string("storageVersion", &self.storage_version); }
if self.db_size_quota != 0 { out.int64("dbSizeQuota", self.db_size_quota); }
if let Some(value) = &self.downgrade_info { out.message("downgradeInfo", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"version" => if input.first(seen, 1, name)? { self.version = input.string(name)?; }
"dbSize" => if input.first(seen, 2, name)? { self.db_size = input.int64(name)?; }
"leader" => if input.first(seen, 3, name)? { self.leader = input.uint64(name)?; }
"raftIndex" => if input.first(seen, 4, name)? { self.raft_index = input.uint64(name)?; }
"raftTerm" => if input.first(seen, 5, name)? { self.raft_term = input.uint64(name)?; }
"raftAppliedIndex" => if input.first(seen, 6, name)? { self.raft_applied_index = input.uint64(name)?; }
"errors" => if input.first(seen, 7, name)? { input.list(|input| { self.errors.push(input.string("errors")?); Ok(()) })?; }
"dbSizeInUse" => if input.first(seen, 8, name)? { self.db_size_in_use = input.int64(name)?; }
"isLearner" => if input.first(seen, 9, name)? { self.is_learner = input.boolean(name)?; }
"storageVersion" => if input.first(seen, 10, name)? { self.storage_version = input.string(name)?; }
"dbSizeQuota" => if input.first(seen, 11, name)? { self.db_size_quota = input.int64(name)?; }
"downgradeInfo" => if input.first(seen, 12, name)? { input.message(self.downgrade_info.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DowngradeInfo {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.enabled { out.boolean("enabled", true); }
if !self.target_version.is_empty() { out.string("targetVersion", &self.target_version); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "enabled" => if input.first(seen, 0, name)? { self.enabled = input.boolean(name)?; }
"targetVersion" => if input.first(seen, 1, name)? { self.target_version = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DowngradeRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.action != 0 { out.enumeration("action", ETCDSERVERPB_DOWNGRADE_REQUEST_DOWNGRADE_ACTION, self.action); }
if !self.version.is_empty() { out.string("version", &self.version); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "action" => if input.first(seen, 0, name)? { if let Some(v) = input.enumeration(name, ETCDSERVERPB_DOWNGRADE_REQUEST_DOWNGRADE_ACTION)? { self.action = v; } }
"version" => if input.first(seen, 1, name)? { self.version = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DowngradeResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if !self.version.is_empty() { out.string("version", &self.version); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"version" => if input.first(seen, 1, name)? { self.version = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::HashResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.hash != 0 { out.uint32("hash", self.hash); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"hash" => if input.first(seen, 1, name)? { self.hash = input.uint32(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::HashKvRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.revision != 0 { out.int64("revision", self.revision); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "revision" => if input.first(seen, 0, name)? { self.revision = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::HashKvResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.hash != 0 { out.uint32("hash", self.hash); }
if self.compact_revision != 0 { out.int64("compact_revision", self.compact_revision); }
if self.hash_revision != 0 { out.int64("hash_revision", self.hash_revision); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"hash" => if input.first(seen, 1, name)? { self.hash = input.uint32(name)?; }
"compact_revision" | "compactRevision" => if input.first(seen, 2, name)? { self.compact_revision = input.int64(name)?; }
"hash_revision" | "hashRevision" => if input.first(seen, 3, name)? { self.hash_revision = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::SnapshotResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.remaining_bytes != 0 { out.uint64("remaining_bytes", self.remaining_bytes); }
if !self.blob.is_empty() { out.bytes("blob", &self.blob); }
if !self.version.is_empty() { out.string("version", &self.version); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"remaining_bytes" | "remainingBytes" => if input.first(seen, 1, name)? { self.remaining_bytes = input.uint64(name)?; }
"blob" => if input.first(seen, 2, name)? { self.blob = input.bytes(name)?; }
"version" => if input.first(seen, 3, name)? { self.version = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MoveLeaderRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if self.target_id != 0 { out.uint64("targetID", self.target_id); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "targetID" => if input.first(seen, 0, name)? { self.target_id = input.uint64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthStatusResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if self.enabled { out.boolean("enabled", true); }
if self.auth_revision != 0 { out.uint64("authRevision", self.auth_revision); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"enabled" => if input.first(seen, 1, name)? { self.enabled = input.boolean(name)?; }
"authRevision" => if input.first(seen, 2, name)? { self.auth_revision = input.uint64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthenticateRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
if !self.password.is_empty() { out.string("password", &self.password); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
"password" => if input.first(seen, 1, name)? { self.password = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthenticateResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if !self.token.is_empty() { out.string("token", &self.token); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"token" => if input.first(seen, 1, name)? { self.token = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserAddRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
if !self.password.is_empty() { out.string("password", &self.password); }
if let Some(value) = &self.options { out.message("options", value); }
if !self.hashed_password.is_empty() { out.string("hashedPassword", &self.hashed_password); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
"password" => if input.first(seen, 1, name)? { self.password = input.string(name)?; }
"options" => if input.first(seen, 2, name)? { input.message(self.options.get_or_insert_default())?; }
"hashedPassword" => if input.first(seen, 3, name)? { self.hashed_password = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserGetRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserGetResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.list_of_string("roles", &self.roles);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"roles" => if input.first(seen, 1, name)? { input.list(|input| { self.roles.push(input.string("roles")?); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserListResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.list_of_string("users", &self.users);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"users" => if input.first(seen, 1, name)? { input.list(|input| { self.users.push(input.string("users")?); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserDeleteRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserChangePasswordRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
if !self.password.is_empty() { out.string("password", &self.password); }
if !self.hashed_password.is_empty() { out.string("hashedPassword", &self.hashed_password); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
"password" => if input.first(seen, 1, name)? { self.password = input.string(name)?; }
"hashedPassword" => if input.first(seen, 2, name)? { self.hashed_password = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserGrantRoleRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.user.is_empty() { out.string("user", &self.user); }
if !self.role.is_empty() { out.string("role", &self.role); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "user" => if input.first(seen, 0, name)? { self.user = input.string(name)?; }
"role" => if input.first(seen, 1, name)? { self.role = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserRevokeRoleRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
if !self.role.is_empty() { out.string("role", &self.role); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
"role" => if input.first(seen, 1, name)? { self.role = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleAddRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleGetRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.role.is_empty() { out.string("role", &self.role); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "role" => if input.first(seen, 0, name)? { self.role = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleGetResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.messages("perm", &self.perm);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"perm" => if input.first(seen, 1, name)? { input.list(|input| { let mut item = Default::default(); input.message(&mut item)?; self.perm.push(item); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleListResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
out.list_of_string("roles", &self.roles);
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"roles" => if input.first(seen, 1, name)? { input.list(|input| { self.roles.push(input.string("roles")?); Ok(()) })?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleDeleteRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.role.is_empty() { out.string("role", &self.role); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "role" => if input.first(seen, 0, name)? { self.role = input.string(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleGrantPermissionRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.string("name", &self.name); }
if let Some(value) = &self.perm { out.message("perm", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.string(name)?; }
"perm" => if input.first(seen, 1, name)? { input.message(self.perm.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleRevokePermissionRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.role.is_empty() { out.string("role", &self.role); }
if !self.key.is_empty() { out.bytes("key", &self.key); }
if !self.range_end.is_empty() { out.bytes("range_end", &self.range_end); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "role" => if input.first(seen, 0, name)? { self.role = input.string(name)?; }
"key" => if input.first(seen, 1, name)? { self.key = input.bytes(name)?; }
"range_end" | "rangeEnd" => if input.first(seen, 2, name)? { self.range_end = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::CompactionResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseRevokeResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::LeaseCheckpointResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::DefragmentResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::MoveLeaderResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthEnableResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthDisableResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserAddResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserDeleteResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserChangePasswordResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserGrantRoleResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthUserRevokeRoleResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleAddResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleDeleteResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleGrantPermissionResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::AuthRoleRevokePermissionResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::etcdserverpb::HashRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::SnapshotRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::WatchProgressRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::LeaseLeasesRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::DefragmentRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::StatusRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::AuthEnableRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::AuthDisableRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::AuthStatusRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::AuthUserListRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::AuthRoleListRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::etcdserverpb::EmptyResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out;  }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { let _ = (name, seen, input); Ok(false) }
}
impl Json for crate::v3electionpb::CampaignRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
if self.lease != 0 { out.int64("lease", self.lease); }
if !self.value.is_empty() { out.bytes("value", &self.value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
"lease" => if input.first(seen, 1, name)? { self.lease = input.int64(name)?; }
"value" => if input.first(seen, 2, name)? { self.value = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::CampaignResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if let Some(value) = &self.leader { out.message("leader", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"leader" => if input.first(seen, 1, name)? { input.message(self.leader.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::LeaderKey {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
if !self.key.is_empty() { out.bytes("key", &self.key); }
if self.rev != 0 { out.int64("rev", self.rev); }
if self.lease != 0 { out.int64("lease", self.lease); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
"key" => if input.first(seen, 1, name)? { self.key = input.bytes(name)?; }
"rev" => if input.first(seen, 2, name)? { self.rev = input.int64(name)?; }
"lease" => if input.first(seen, 3, name)? { self.lease = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::LeaderRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::LeaderResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if let Some(value) = &self.kv { out.message("kv", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"kv" => if input.first(seen, 1, name)? { input.message(self.kv.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::ProclaimRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.leader { out.message("leader", value); }
if !self.value.is_empty() { out.bytes("value", &self.value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "leader" => if input.first(seen, 0, name)? { input.message(self.leader.get_or_insert_default())?; }
"value" => if input.first(seen, 1, name)? { self.value = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::ProclaimResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::ResignRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.leader { out.message("leader", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "leader" => if input.first(seen, 0, name)? { input.message(self.leader.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3electionpb::ResignResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3lockpb::LockRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.name.is_empty() { out.bytes("name", &self.name); }
if self.lease != 0 { out.int64("lease", self.lease); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "name" => if input.first(seen, 0, name)? { self.name = input.bytes(name)?; }
"lease" => if input.first(seen, 1, name)? { self.lease = input.int64(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3lockpb::LockResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
if !self.key.is_empty() { out.bytes("key", &self.key); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
"key" => if input.first(seen, 1, name)? { self.key = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3lockpb::UnlockRequest {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if !self.key.is_empty() { out.bytes("key", &self.key); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "key" => if input.first(seen, 0, name)? { self.key = input.bytes(name)?; }
 _ => return Ok(false) } Ok(true) }
}
impl Json for crate::v3lockpb::UnlockResponse {
fn fields(&self, out: &mut Object<'_>) { let _ = &out; if let Some(value) = &self.header { out.message("header", value); }
 }
fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> { match name { "header" => if input.first(seen, 0, name)? { input.message(self.header.get_or_insert_default())?; }
 _ => return Ok(false) } Ok(true) }
}
