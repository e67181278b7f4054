//! Messages in postcard over TCP. Appends are pipelined on a connection that stays open.

use crate::Types;
use crate::store::Store;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::network::v2::RaftNetworkV2;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{BasicNode, Raft, RaftNetworkFactory};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// The first message of a connection.
#[derive(Serialize, Deserialize)]
enum Hello {
    Vote(VoteRequest<Types>),
    Append(AppendEntriesRequest<Types>),
    Appends,
}

type Reader = BufReader<OwnedReadHalf>;

fn split(stream: TcpStream) -> (Reader, OwnedWriteHalf) {
    stream.set_nodelay(true).unwrap();
    let (reader, writer) = stream.into_split();
    (BufReader::with_capacity(1 << 18, reader), writer)
}

async fn send(to: &mut OwnedWriteHalf, message: impl Serialize) -> io::Result<()> {
    let mut bytes = postcard::to_extend(&message, vec![0; 4]).unwrap();
    let length = bytes.len() as u32 - 4;
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    to.write_all(&bytes).await
}

async fn receive<T: DeserializeOwned>(from: &mut Reader) -> io::Result<T> {
    let mut bytes = vec![0; from.read_u32_le().await? as usize];
    from.read_exact(&mut bytes).await?;
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}

/// `StreamAppendResult` is the form that has serde. It lacks only a hint for logs that conflict.
async fn send_result(to: &mut OwnedWriteHalf, result: AppendResult<Types>) -> io::Result<()> {
    let result: StreamAppendResult<Types> = result.map_err(Into::into);
    send(to, result).await
}

async fn receive_result(from: &mut Reader) -> Result<AppendResult<Types>, RPCError<Types>> {
    let result: StreamAppendResult<Types> = receive(from).await.map_err(lost)?;
    Ok(result.map_err(Into::into))
}

fn lost(error: io::Error) -> RPCError<Types> {
    Unreachable::new(&error).into()
}

/// An address, and a connection for appends that is idle.
pub struct Peer(String, Arc<Mutex<Option<(Reader, OwnedWriteHalf)>>>);

impl Peer {
    async fn connect(&self, hello: Hello) -> Result<(Reader, OwnedWriteHalf), RPCError<Types>> {
        let (reader, mut writer) = split(TcpStream::connect(&self.0).await.map_err(lost)?);
        send(&mut writer, hello).await.map_err(lost)?;
        Ok((reader, writer))
    }

    async fn appends(&self) -> Result<(Reader, OwnedWriteHalf), RPCError<Types>> {
        let idle = self.1.lock().unwrap().take();
        match idle {
            Some(idle) => Ok(idle),
            None => self.connect(Hello::Appends).await,
        }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (mut reader, _writer) = self.connect(Hello::Append(request)).await?;
        receive_result(&mut reader).await
    }

    fn stream_append<'s, S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static>(
        &'s mut self,
        mut requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    {
        Box::pin(async move {
            let ((reader, mut writer), (sent, due)) =
                (self.appends().await?, tokio::sync::mpsc::unbounded_channel());
            let sending = tokio::spawn(async move {
                while let Some(request) = requests.next().await {
                    if sent.send(()).is_err() || send(&mut writer, request).await.is_err() {
                        return None;
                    }
                }
                Some(writer)
            });
            let results = stream::unfold(
                (reader, due, sending, self.1.clone()),
                |(mut reader, mut due, sending, idle)| async move {
                    if due.recv().await.is_none() {
                        let writer = sending.await.ok()??;
                        *idle.lock().unwrap() = Some((reader, writer));
                        return None;
                    }
                    Some((receive_result(&mut reader).await, (reader, due, sending, idle)))
                },
            );
            Ok(Box::pin(results) as BoxStream<_>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let (mut reader, _writer) = self.connect(Hello::Vote(request)).await?;
        receive(&mut reader).await.map_err(lost)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, Vec<u8>>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        panic!("no node falls that far behind")
    }
}

pub struct Network;

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Peer {
        Peer(node.addr.clone(), Arc::default())
    }
}

/// Serves one connection of a peer.
pub async fn answer(raft: Raft<Types, Store>, stream: TcpStream) -> io::Result<()> {
    let (mut reader, mut writer) = split(stream);
    match receive(&mut reader).await? {
        Hello::Vote(request) => return send(&mut writer, raft.vote(request).await.unwrap()).await,
        Hello::Append(request) => {
            return send_result(&mut writer, raft.append_entries(request).await.unwrap()).await;
        }
        Hello::Appends => {}
    }
    let requests =
        stream::unfold(reader, |mut reader| async move { Some((receive(&mut reader).await.ok()?, reader)) });
    let mut results = std::pin::pin!(raft.stream_append(requests));
    while let Some(result) = results.next().await {
        send_result(&mut writer, result.unwrap()).await?;
    }
    Ok(())
}
