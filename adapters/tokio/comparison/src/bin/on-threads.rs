//! The service as a `Replica` of `quorate-threads`. Each caller is a thread.

use comparison::{Store, in_cluster};
use load::{Arguments, Load, Result, serve};
use quorate_threads::Replica;

/// The runtime only reads the requests of `compare.py`.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    let builder = Replica::<Store>::at(&arguments.listen, &arguments.directory);
    let replica = &in_cluster!(builder, arguments).start()?;
    replica.ready()?;

    let run = async |load: Load| load.run_on_threads(|call| Ok(replica.command(call.put())?));
    serve(arguments, || replica.status().is_leader, run).await
}
