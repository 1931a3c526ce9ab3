//! `quorate add`: adds to a number.

use clap::Args;

use quorate_api::error::{Effect, Error};
use quorate_base::types::number;
use quorate_base::types::number::{Bounds, NoSum, OutOfBounds};
use quorate_base::types::{Key, Ttl};
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::context::Context;
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::text;
use crate::commands::data::keys::{
    EncodingArgs, KeyspaceArgs, RetryArgs, failure_of_unrepeatable, key_object,
};

/// Most bytes of a value that an error shows.
const SHOWN_BYTES_MAX: usize = 40;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the new number. The value of the key must be a whole number from -2^63 to 2^63-1, as text. A key
that does not exist counts as 0.

With --ttl, a new counter ends after this time, and further additions with --ttl keep that end. The
time counts in full seconds of the clock, so the counter can begin again up to a second early.

With --at-least or --at-most, the command exits with 1 and changes nothing if the sum would be outside
these bounds.

Exits with 5 if it is unknown whether the amount was added: then repeat the command with the
--request-id that it prints.

Example:
  quorate add visits 1
  quorate add stock/apples -5 --at-least 0
  quorate add requests/alice 1 --ttl 1m
  quorate add --keyspace counters visits 1")]
pub struct AddArgs {
    /// Key of the number
    key: String,
    /// What to add; may be negative
    amount: i64,
    /// Add only if the sum is at least this
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    at_least: Option<i64>,
    /// Add only if the sum is at most this
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    at_most: Option<i64>,
    /// If the key does not exist, delete it after this time, such as 30s or 12h
    #[arg(long, value_name = "TIME", value_parser = text::decode_ttl)]
    ttl: Option<Ttl>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[command(flatten)]
    retry: RetryArgs,
}

pub async fn run(args: AddArgs, context: &Context) -> Result<(), Failure> {
    let key = args.encoding.decode("KEY", &args.key)?;
    let kv = args.keyspace.kv(context)?;
    let bounds = Bounds::new(args.at_least, args.at_most);
    let added = match kv.add_within(key.clone(), args.amount, bounds, args.ttl, args.retry.options()).await {
        Ok(Some(added)) => added,
        Ok(None) => return Err(out_of_bounds(key)),
        Err(error) => return Err(failure_of_addition(error, &kv).await),
    };
    let number = added.number.to_string();
    let mut object = key_object(&key);
    object.insert("value".into(), number.clone().into());
    object.insert("version".into(), text::timestamp(added.version).into());
    object.insert("request_id".into(), added.id.to_string().into());
    context.print_result(object, &number)
}

pub(crate) fn out_of_bounds(key: Key) -> Failure {
    Failure {
        effect: Some(Effect::None),
        retry: Some(Retry::AfterChange),
        ..Failure::error(OutOfBounds::new(key).to_string()).with_kind("CONDITION_FAILED")
    }
}

/// The failure of a write that adds. It shows a value that is no number, which may look like one, such as `5\n`.
pub(crate) async fn failure_of_addition(error: Error, kv: &Kv) -> Failure {
    let found = match &error {
        Error::NoSum { key, reason: NoSum::NotANumber } => {
            kv.get(key.clone(), ReadOptions::default()).await.ok().and_then(|read| read.found)
        }
        _ => None,
    };
    let mut failure = failure_of_unrepeatable(error);
    // The key may have got a number since.
    let value = found.map(|found| found.value).filter(|value| number::parse(value).is_none());
    if let (Some(message), Some(value)) = (&mut failure.message, value) {
        let shown = text::shown(&value[..value.len().min(SHOWN_BYTES_MAX)]);
        let verb = if value.len() > SHOWN_BYTES_MAX { "begins with" } else { "is" };
        *message += &format!("; the value {verb} \"{shown}\"");
    }
    failure
}
