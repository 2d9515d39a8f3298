//! Frames from the threads of a program, beside a node with a runtime of its own.

use std::sync::Arc;
use std::time::Duration;

use macula_core::wire::{HeaderFlags, Limits, MessageKind};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::harness::{BarePeer, completes, endpoint};
use crate::lane::{FrameWriter, Lane, TypedStream};
use crate::{Config, EmptyBody};

#[test]
fn frames_of_a_program_leave_while_the_node_or_the_program_is_blocked() {
    let [node, remote] = [(); 2]
        .map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    // This runtime never runs a task.
    let program = Builder::new_current_thread().build().unwrap();
    let (endpoint, mut incoming) = remote.block_on(endpoint(1, 1));
    let (writer, _dialler) = node.block_on(async {
        let dialler = BarePeer::dial(2, 1, endpoint.listening()[0]).await;
        let limits = Config::default().connection_limits();
        (FrameWriter::new(Arc::clone(&dialler.handle), Lane::Rpc, limits, None), dialler)
    });
    let send = |id| {
        let _program = program.enter();
        writer.send((MessageKind(0x10), HeaderFlags::default(), id), &EmptyBody {}).unwrap();
    };
    remote.block_on(completes(async {
        let (_peer, mut streams, _control, _out) = incoming.recv().await.unwrap().into_parts();
        send(0);
        let stream = streams.next().await.unwrap().named(Limits::default()).await.unwrap();
        let TypedStream::Lane(_, mut reader) = stream else { panic!("{stream:?}") };
        let mut receive = async || reader.next().await.unwrap().unwrap().id;
        assert_eq!(receive().await, 0);

        // Congestion control may hold a packet back, and only the node's thread sends it then.
        loop {
            let ((begin, begun), (release, released)) =
                (oneshot::channel(), std::sync::mpsc::sync_channel::<()>(0));
            node.spawn(async move { begin.send(()).map(|()| released.recv()) });
            begun.await.unwrap();
            send(1);
            if tokio::time::timeout(Duration::from_secs(1), receive()).await.is_ok() {
                break;
            }
            drop(release);
            receive().await;
        }

        for _ in 0..20 {
            (0..100).for_each(send);
            for id in 0..100 {
                assert_eq!(receive().await, id);
            }
        }
    }));
}
