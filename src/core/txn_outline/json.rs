//! Reads the outline of a `TxnRequest` from JSON, with the same errors as the generated code.

use quorate_proto::json::{Error, Input, Json, Object};

use super::{List, Op, Outline};

impl Json for Outline {
    /// An outline keeps no field of its transaction.
    fn fields(&self, _: &mut Object<'_>) {}

    fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> {
        let (index, list) = match name {
            "compare" => (0, &mut self.compare),
            "success" => (1, &mut self.success),
            "failure" => (2, &mut self.failure),
            _ => return Ok(false),
        };
        if input.first(seen, index, name)? {
            input.list(|input| add_entry(list, index == 0, input))?;
        }
        Ok(true)
    }
}

fn add_entry(list: &mut List, is_compare: bool, input: &mut Input<'_>) -> Result<(), Error> {
    if is_compare {
        list.add_compare(&message(input)?);
    } else {
        list.add_op(message::<RequestOp>(input)?.0);
    }
    Ok(())
}

#[derive(Default)]
struct RequestOp(Option<Op>);

impl Json for RequestOp {
    /// It is only read.
    fn fields(&self, _: &mut Object<'_>) {}

    fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error> {
        type Read = fn(&mut Input<'_>) -> Result<Op, Error>;
        let (index, read): (u32, Read) = match name {
            "request_range" | "requestRange" => (0, |it| message(it).map(Op::Range)),
            "request_put" | "requestPut" => (1, |it| message(it).map(Op::Put)),
            "request_delete_range" | "requestDeleteRange" => (2, |it| message(it).map(Op::Delete)),
            "request_txn" | "requestTxn" => (3, |it| message(it).map(Op::Txn)),
            _ => return Ok(false),
        };
        if input.first(seen, index, name)? {
            input.alone(self.0.is_some(), "etcdserverpb.RequestOp.request", name)?;
            self.0 = Some(read(input)?);
        }
        Ok(true)
    }
}

fn message<T: Json>(input: &mut Input<'_>) -> Result<T, Error> {
    let mut message = T::default();
    input.message(&mut message)?;
    Ok(message)
}
