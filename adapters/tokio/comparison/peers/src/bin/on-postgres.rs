//! The statements of a transaction without a coordinator: each commits by itself, one after the other.

use load::{Arguments, Call, Load, Result, UPDATE, leak, serve};
use tokio_postgres::NoTls;

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();

    // Each caller has its own connection to each database.
    let mut connections = Vec::new();
    for _ in 0..arguments.callers {
        let mut clients = Vec::new();
        for database in &arguments.databases {
            let (client, connection) = tokio_postgres::connect(database, NoTls).await?;
            tokio::spawn(connection);
            clients.push(client);
        }
        connections.push(clients);
    }
    let connections = leak(connections);

    let update = move |call: Call| async move {
        for client in &connections[call.caller] {
            if client.execute(UPDATE, &[&(call.caller as i32), &&*call.value]).await? != 1 {
                return Err("there is no such row".into());
            }
        }
        Ok(())
    };
    serve(arguments, || false, async |load: Load| load.run(update).await).await
}
