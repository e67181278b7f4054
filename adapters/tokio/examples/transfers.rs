//! Transfers between accounts in PostgreSQL and in SQLite, with two-phase commit. Kill any process at any
//! moment, or delete its directory: the total stays the same.
//!
//! ```sh
//! psql -c 'CREATE TABLE accounts (id int PRIMARY KEY, balance bigint CHECK (balance >= 0))' \
//!      -c 'INSERT INTO accounts SELECT generate_series(0, 9), 100'
//! nodes='127.0.0.1:7501 127.0.0.1:7502 127.0.0.1:7503'
//! transfers 'host=localhost user=postgres' log-1 0 127.0.0.1:7501 $nodes &
//! transfers two.db log-2 0 127.0.0.1:7502 $nodes &
//! quorate init --connect 127.0.0.1:7501
//! transfers three.db log-3 1000 127.0.0.1:7503 $nodes    # also makes 1,000 transfers
//! ```
//!
//! PostgreSQL needs `max_prepared_transactions = 100`.

#[path = "transfers/accounts.rs"]
mod accounts;

use accounts::{Change, Sqlite};
use quorate_tokio::postgres::{NoTls, Postgres};
use quorate_tokio::{Resource, ResourceError, Transactions};

async fn run(resource: impl Resource<Write = Change>, arguments: &[String]) -> Result<(), ResourceError> {
    let [log, count, own, nodes @ ..] = arguments else { return Err("add LOG COUNT OWN NODES...".into()) };
    let bank = Transactions::at(own, log, resource).cluster(nodes).start().await?;
    bank.ready().await?;
    for (other, turn) in nodes.iter().filter(|node| *node != own).cycle().zip(0..count.parse()?) {
        let result = bank.transact([(own, Change(turn % 10, -7)), (other, Change(turn / 2 % 10, 7))]).await;
        println!("{}", result.map_or_else(|error| error.to_string(), |()| "committed".into()));
    }
    Ok(bank.stopped().await?)
}

#[tokio::main]
async fn main() -> Result<(), ResourceError> {
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [file, rest @ ..] if file.ends_with(".db") => run(Sqlite::open(file)?, rest).await,
        [server, rest @ ..] => run(Postgres::new("bank", server, NoTls)?, rest).await,
        [] => Err("usage: transfers FILE.db|POSTGRES_SETTINGS LOG COUNT OWN NODES...".into()),
    }
}
