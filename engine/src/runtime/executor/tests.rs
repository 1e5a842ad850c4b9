use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::mpsc;
use std::task::Poll;
use std::time::Duration;

use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};

use super::notify::{Notify, yield_once};
use super::reply::reply;
use super::*;

const MS: Duration = Duration::from_millis(1);

/// Runs `test` on a loop that waits alone, on one that spins first, and on one that waits in glommio.
fn on_each_loop(test: impl AsyncFn() + Copy + 'static) {
    for (spin, needs_glommio) in [(Duration::ZERO, false), (MS, false), (Duration::ZERO, true)] {
        let executor = Executor::new(MS, spin).unwrap();
        let _glommio = needs_glommio.then(|| GlommioUse::new(executor.clone()));
        let host = glommio::LocalExecutorBuilder::default().io_memory(64 << 10);
        // With a long timer, glommio does not park with ready tasks. An engine has its watchdog for that.
        let host = host.preempt_timer(Duration::from_secs(60)).make().unwrap();
        host.run(executor.run(async move { test().await }, |_| ()));
    }
}

#[test]
fn the_loop_reports_before_it_returns_to_glommio() {
    let reports = Rc::new(RefCell::new(Vec::new()));
    let seen = reports.clone();
    let main = async move {
        assert_eq!(*seen.borrow(), [true]);
        let glommio = GlommioUse::new(current());
        glommio::timer::sleep(MS).await;
        assert_eq!(*seen.borrow(), [true, false]);
        drop(glommio);
        sleep(MS).await;
    };
    let host = glommio::LocalExecutorBuilder::default().io_memory(64 << 10);
    let host = host.preempt_timer(Duration::from_secs(60)).make().unwrap();
    let executor = Executor::new(MS, Duration::ZERO).unwrap();
    host.run(executor.run(main, |is_alone| reports.borrow_mut().push(is_alone)));
    assert_eq!(*reports.borrow(), [true, false, true, false]);
}

async fn connection() -> (AsyncSocket, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let listener = AsyncSocket::new(current(), listener.into());
    (poll_fn(|context| listener.poll_accept(context)).await.unwrap(), client)
}

#[test]
fn tasks_run_in_wake_order_and_never_inside_spawn() {
    on_each_loop(async || {
        let order = Rc::new(RefCell::new(Vec::new()));
        for n in 0..3 {
            let order = order.clone();
            current().spawn(async move {
                order.borrow_mut().push(n);
                yield_once().await;
                order.borrow_mut().push(10 + n);
            });
        }
        assert!(order.borrow().is_empty());
        sleep(MS).await;
        yield_once().await;
        assert_eq!(*order.borrow(), [0, 1, 2, 10, 11, 12]);
    });
}

#[test]
fn cross_thread_wake_ups_are_not_lost_without_timers() {
    on_each_loop(async || {
        let (ask, asked) = mpsc::channel::<crate::runtime::executor::reply::ReplySender<u32>>();
        let other = std::thread::spawn(move || asked.into_iter().zip(0..).for_each(|(to, n)| to.send(n)));
        for n in 0..2_000 {
            let (sender, answer) = reply();
            ask.send(sender).unwrap();
            assert_eq!(answer.await, Some(n));
        }
        drop(ask);
        other.join().unwrap();
    });
}

#[test]
fn one_pass_handles_many_cross_thread_wake_ups() {
    on_each_loop(async || {
        let woken = Rc::new(Cell::new(0));
        let (senders, answers): (Vec<_>, Vec<_>) = (0..40_000).map(|_| reply::<()>()).unzip();
        for answer in answers {
            let woken = woken.clone();
            current().spawn(async move { answer.await.unwrap_or_else(|| woken.update(|count| count + 1)) });
        }
        yield_once().await;
        std::thread::spawn(move || drop(senders)).join().unwrap();
        while woken.get() < 40_000 {
            sleep(MS).await;
        }
    });
}

#[test]
fn a_sleep_never_ends_early_and_a_shorter_one_overtakes_it() {
    on_each_loop(async || {
        current().spawn(sleep(Duration::MAX));
        for duration in [3 * MS, Duration::ZERO, MS / 10] {
            let began = clock::now();
            sleep(duration).await;
            assert!(clock::now().since(began) >= duration);
        }
    });
}

#[test]
fn a_task_that_is_always_ready_starves_neither_timers_nor_sockets() {
    let executor = Executor::new(MS, Duration::ZERO).unwrap();
    let main = async {
        let (mut server, mut client) = connection().await;
        current().spawn(async {
            loop {
                yield_once().await;
            }
        });
        current().spawn(async move {
            sleep(MS).await;
            client.write_all(b"late").unwrap();
        });
        let mut text = String::new();
        server.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "late");
    };
    futures_lite::future::block_on(executor.run(main, |_| ()));
}

#[test]
fn main_task_exit_drops_remaining_and_newly_spawned_tasks() {
    struct SpawnsWhenDropped(Rc<()>);
    impl Drop for SpawnsWhenDropped {
        fn drop(&mut self) {
            let held = self.0.clone();
            current().spawn(async move { drop((held, pending::<()>().await)) });
        }
    }
    let (executor, held) = (Executor::new(MS, Duration::ZERO).unwrap(), Rc::new(()));
    let spawner = SpawnsWhenDropped(held.clone());
    executor.spawn(async move { drop((spawner, sleep(Duration::MAX).await)) });
    futures_lite::future::block_on(executor.clone().run(sleep(MS), |_| ()));
    assert_eq!((Rc::strong_count(&held), Rc::strong_count(&executor)), (1, 1));
}

#[test]
fn glommio_runs_while_it_is_in_use_and_its_tasks_can_use_the_loop() {
    on_each_loop(async || {
        for _ in 0..3 {
            let glommio = GlommioUse::new(current());
            assert_eq!(glommio::executor().spawn_blocking(|| 7).await, 7);
            glommio::timer::sleep(MS).await;
            let foreign = glommio::spawn_local(async {
                glommio::timer::sleep(MS).await;
                sleep(MS).await;
                let spawned = Rc::new(Notify::default());
                let notifies = spawned.clone();
                current().spawn(async move { notifies.notify() });
                spawned.notified().await;
            });
            foreign.await;
            drop(glommio);
            sleep(MS).await;
        }
    });
}

/// Runs `test` on a loop that may need glommio, and returns whether it then waits there.
fn finds_glommio_in_use(test: impl AsyncFnOnce() + 'static) -> bool {
    let (executor, found) = (Executor::new(MS, Duration::ZERO).unwrap(), Rc::new(Cell::new(false)));
    executor.doubt_glommio_uses();
    let (_glommio, result) = (GlommioUse::new(executor.clone()), found.clone());
    let main = async move {
        // The first visits find nothing.
        sleep(10 * MS).await;
        assert!(!current().needs_glommio());
        test().await;
        result.set(current().needs_glommio());
    };
    let host = glommio::LocalExecutorBuilder::default().io_memory(64 << 10);
    host.preempt_timer(Duration::from_secs(60)).make().unwrap().run(executor.run(main, |_| ()));
    found.get()
}

#[test]
fn loop_stays_out_of_glommio_while_only_other_threads_wake_it() {
    assert!(!finds_glommio_in_use(async || {
        let until = clock::now().after(100 * MS);
        while clock::now() < until {
            let (sender, answer) = reply();
            std::thread::spawn(move || sender.send(()));
            answer.await;
        }
    }));
}

#[test]
#[ignore = "long"]
fn late_use_of_glommio_is_found() {
    assert!(finds_glommio_in_use(async || glommio::executor()
        .spawn_blocking(|| std::thread::sleep(50 * MS))
        .await));
    // A task of glommio that wakes none of the loop's.
    assert!(finds_glommio_in_use(async || {
        let is_done = Rc::new(Cell::new(false));
        let done = is_done.clone();
        let task = async move {
            glommio::executor().yield_task_queue_now().await;
            glommio::timer::sleep(MS).await;
            done.set(true);
        };
        glommio::spawn_local(task).detach();
        while !is_done.get() {
            yield_once().await;
        }
    }));
}

#[test]
fn waiting_in_glommio_ends_only_with_an_event() {
    on_each_loop(async || {
        let (_glommio, idle) = (GlommioUse::new(current()), Executor::new(MS, Duration::ZERO).unwrap());
        let spins = async {
            host::readable(&idle).await;
            panic!("the loop would spin");
        };
        spins.or(sleep(20 * MS)).await;
    });
}

#[test]
fn eof_arriving_with_last_bytes_is_detected() {
    on_each_loop(async || {
        let ((mut server, mut client), mut buffer) = (connection().await, [0; 64]);
        client.write_all(b"first").unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 5);
        client.write_all(b"last").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut buffer).await.unwrap(), 4);
        assert_eq!(server.read(&mut buffer).await.unwrap(), 0);
    });
}

#[test]
fn input_after_urgent_data_is_read() {
    on_each_loop(async || {
        let ((mut server, mut client), mut buffer) = (connection().await, [0; 64]);
        client.write_all(b"before").unwrap();
        rustix::net::send(&client, b"!", rustix::net::SendFlags::OOB).unwrap();
        client.write_all(b"after").unwrap();
        let mut count = 0;
        while count < 11 {
            count += server.read(&mut buffer[count..]).await.unwrap();
        }
        assert_eq!(&buffer[..count], b"beforeafter");
    });
}

#[test]
fn reader_and_writer_wait_on_same_socket() {
    on_each_loop(async || {
        let (server, mut client) = connection().await;
        let (server, bytes) = (Rc::new(server), vec![7; 16 << 20]);
        let (writer, len) = (server.clone(), bytes.len());
        current().spawn(async move {
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                rest = &rest[poll_fn(|context| writer.poll_send(context, rest)).await.unwrap()..];
            }
        });
        let other = std::thread::spawn(move || {
            client.read_exact(&mut vec![0; len]).unwrap();
            client.write_all(b"!").unwrap();
        });
        assert_eq!(poll_fn(|context| server.poll_recv(context, &mut [0; 8])).await.unwrap(), 1);
        other.join().unwrap();
    });
}

#[test]
fn reregistered_socket_keeps_its_input() {
    on_each_loop(async || {
        let ((server, mut client), mut buffer) = (connection().await, [0; 64]);
        assert!(poll_fn(|context| Poll::Ready(server.poll_recv(context, &mut buffer))).await.is_pending());
        let fd = server.into_fd();
        client.write_all(b"kept").unwrap();
        sleep(MS).await;
        assert_eq!(AsyncSocket::new(current(), fd).read(&mut buffer).await.unwrap(), 4);
    });
}

#[test]
fn connecting_succeeds_is_refused_or_times_out() {
    on_each_loop(async || {
        let listener = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        listener.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = listener.local_addr().unwrap().as_socket().unwrap();
        let failure = async |timeout| connect(address, timeout).await.unwrap_err().kind();
        assert_eq!(failure(Duration::MAX).await, io::ErrorKind::ConnectionRefused);

        listener.listen(0).unwrap();
        let mut first = AsyncSocket::new(current(), connect(address, Duration::MAX).await.unwrap());
        first.write_all(b"hello").await.unwrap();
        // The backlog is full, so the listener ignores the next one.
        assert_eq!(failure(20 * MS).await, io::ErrorKind::TimedOut);
    });
}

#[test]
fn every_eventfd_signal_is_seen_without_reading_it() {
    on_each_loop(async || {
        let fd = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap();
        let event = AsyncSocket::new(current(), fd);
        event.signalled().await.unwrap();
        for _ in 0..3 {
            let spurious = async { panic!("{:?} without a signal", event.signalled().await) };
            spurious.or(sleep(MS)).await;
            rustix::io::write(&event, &1_u64.to_ne_bytes()).unwrap();
            event.signalled().await.unwrap();
        }
    });
}
