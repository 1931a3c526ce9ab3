//! `quorate add`: adds to a number.

use clap::Args;

use crate::cli::context::Context;
use crate::cli::failure::Failure;
use crate::cli::keys::{EncodingArgs, KeyspaceArgs, RetryArgs, key_object};
use crate::cli::text;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the new number. The value of the key must be a whole number from -2^63 to 2^63-1, as text. A key
that does not exist counts as 0.

Example:
  quorate add visits 1
  quorate add stock/apples -5
  quorate add --keyspace counters visits 1")]
pub struct AddArgs {
    /// Key of the number
    key: String,
    /// What to add; may be negative
    amount: i64,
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
    let added = kv.add(key.clone(), args.amount, args.retry.options()).await?;
    let number = added.number.to_string();
    let mut object = key_object(&key);
    object.insert("value".into(), number.clone().into());
    object.insert("version".into(), text::timestamp(added.version).into());
    object.insert("request_id".into(), added.id.to_string().into());
    context.print_result(object, &number)
}
