//! A job that cron starts on several hosts, and that runs once a day.
//!
//! ```text
//! 0 3 * * *  cron 10.0.0.1:7411,10.0.0.2:7411,10.0.0.3:7411 $(date +\%F)
//! ```

use quorate_server_client::{Client, Error, Request};
use redis::FromRedisValue;
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [nodes, day] = &arguments[..] else { return Err("usage: cron HOST:PORT,... DAY".into()) };
    let open = |node: &str| match node.contains("://") {
        true => redis::Client::open(node),
        false => redis::Client::open(format!("redis://{node}")),
    };
    let nodes: Vec<_> = nodes.split(',').map(open).collect::<Result<_, _>>()?;
    let client = Client::connect_with(nodes.clone()).await?;
    let lock = match client.lock(Request::exclusive("nightly").wait(Duration::ZERO)).await {
        Err(Error::NotAcquired) => {
            println!("another host is at it");
            return Ok(());
        }
        lock => lock?,
    };
    // The clock of this host may be late, so another host may have finished the job already.
    let done: Option<String> = request(&nodes, redis::cmd("GET").arg("nightly:done")).await?;
    if done.as_ref() >= Some(day) {
        println!("another host has done it");
    } else {
        tokio::select! {
            () = report() => {
                let () = request(&nodes, redis::cmd("SET").arg("nightly:done").arg(day)).await?;
                println!("done with token {}", lock.token());
            }
            error = lock.lost() => return Err(error.into()),
        }
    }
    Ok(lock.release().await?)
}

/// Sends a command to one node after the other, until one executes it.
async fn request<T: FromRedisValue>(
    nodes: &[redis::Client],
    command: &redis::Cmd,
) -> Result<T, Box<dyn std::error::Error>> {
    let mut error = "no node is given".into();
    for node in nodes {
        let reply = async { command.query_async(&mut node.get_multiplexed_async_connection().await?).await };
        match reply.await {
            Ok(reply) => return Ok(reply),
            Err(failure) => error = failure.into(),
        }
    }
    Err(error)
}

async fn report() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}
