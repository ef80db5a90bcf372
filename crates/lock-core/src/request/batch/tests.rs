//! Tests of which requests are batched, and when a batch is sent.

use futures_util::{
    FutureExt,
    future::{join_all, ready},
};
use tokio::{
    runtime::Runtime,
    sync::{Notify, watch},
    time::{self, Duration},
};

use crate::request::{batch::*, timeout::with_timeout};

/// A batcher that responds to each number with ten times that number, and a log of the batches that it sent.
type Fixture = (Arc<Batches<u32, u32>>, Arc<Mutex<Vec<Vec<u32>>>>);

/// Creates a batcher whose server rejects every batch that contains a zero.
fn fixture() -> Fixture {
    let sent = Arc::<Mutex<Vec<_>>>::default();
    let log = Arc::clone(&sent);
    let batches = Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
        let responses = (!numbers.contains(&0)).then(|| numbers.iter().map(|number| number * 10).collect());
        log.lock().push(numbers);
        Box::pin(ready(responses))
    });
    (batches, sent)
}

/// Starts the maximum number of unbatched requests, so that further requests are batched.
async fn fill_unbatched_limit(batches: &Arc<Batches<u32, u32>>) -> Vec<Unbatched<'_, u32, u32>> {
    join_all((0..4).map(|_| async { batches.submit(Some("9"), || 9).await.unwrap_err() })).await
}

#[tokio::test]
async fn requests_are_batched_while_others_are_in_flight() {
    let (batches, sent) = &fixture();
    let _unbatched = fill_unbatched_limit(batches).await;
    let requests = (1..=200).map(|number| async move { batches.submit(None, || number).await.ok() });
    let responses = join_all(requests).await;
    assert!(responses.into_iter().zip(1..).all(|(response, number)| response == Some(number * 10)));
    let sizes: Vec<_> = sent.lock().iter().map(Vec::len).collect();
    assert_eq!(sizes, [64, 64, 64, 8]);
}

#[tokio::test(start_paused = true)]
async fn sequential_requests_are_not_batched() {
    let batches = Batches::new(Handle::current(), 0, |numbers: Vec<u32>| Box::pin(ready(Some(numbers))));
    let submit = async || {
        time::sleep(Duration::from_millis(1)).await; // why: in paused time, this lets the sending task exit
        batches.submit(None, || 1).await
    };
    submit().await.expect("nothing is known about the first request");
    submit().await.unwrap_err().finish();
    drop(submit().await.unwrap_err());
    submit().await.expect("the cancelled request may still be in flight");
    let _in_flight = submit().await.unwrap_err();
    for _ in 0..2 {
        submit().await.expect("another request is in flight");
    }
}

#[tokio::test]
async fn a_batch_has_one_request_for_each_key() {
    let (batches, sent) = &fixture();
    let _unbatched = fill_unbatched_limit(batches).await;
    let requests = (1..=6).map(|number| async move {
        batches.submit(Some(&(number % 3).to_string()), || number).await.is_ok()
    });
    assert_eq!(join_all(requests).await, [true, true, true, false, false, false]);
    assert_eq!(*sent.lock(), [[1, 2, 3]]);
}

#[tokio::test]
async fn cancelled_request_is_not_sent() {
    let (batches, sent) = &fixture();
    let _unbatched = fill_unbatched_limit(batches).await;
    let cancelled = batches.submit(Some("1"), || 1).now_or_never();
    assert!(cancelled.is_none(), "the request should wait for its batch");
    assert_eq!(batches.submit(Some("2"), || 2).await.ok(), Some(20));
    assert_eq!(*sent.lock(), [[2]]);
}

#[test]
fn request_without_a_response_is_not_resent() {
    let background = Runtime::new().unwrap();
    let caller = Runtime::new().unwrap();
    let sent = Arc::new(Notify::new());
    let batches = Batches::<u32, u32>::new(background.handle().clone(), 4, {
        let sent = Arc::clone(&sent);
        move |_| {
            sent.notify_one();
            Box::pin(pending())
        }
    });
    caller.block_on(async {
        let _unbatched = fill_unbatched_limit(&batches).await;
        let mut request = Box::pin(batches.submit(Some("1"), || 1));
        tokio::select! {
            _ = &mut request => panic!("the server never responds"),
            () = sent.notified() => {}
        }
        background.shutdown_background();
        // why: only waiting can show that no response arrives
        let response = time::timeout(Duration::from_millis(200), request).await;
        assert!(response.is_err(), "the servers may still execute it: {response:?}");
    });
}

/// With a thousand requests, all full batches are in flight at the same time.
#[tokio::test]
async fn full_batch_ignores_the_in_flight_limit() {
    let arrived = watch::Sender::new(0);
    let batches = &Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
        arrived.send_modify(|arrived| *arrived += numbers.len());
        let mut arrived = arrived.subscribe();
        Box::pin(async move {
            arrived.wait_for(|arrived| *arrived >= 960).await.expect("the sender is in use");
            Some(numbers)
        })
    });
    let _unbatched = fill_unbatched_limit(batches).await;
    let requests = (0..1000).map(|number| async move { batches.submit(None, || number).await.ok() });
    let responses = time::timeout(Duration::from_secs(30), join_all(requests)).await;
    assert!(responses.expect("a full batch should not wait").iter().all(Option::is_some));
}

/// The server never responds, which models a very long round trip.
#[tokio::test]
async fn batch_with_half_of_the_callers_is_sent_eagerly() {
    let sizes = watch::Sender::new(Vec::new());
    let mut sent = sizes.subscribe();
    let batches = &Batches::<u32, u32>::new(Handle::current(), 0, move |numbers| {
        sizes.send_modify(|sizes| sizes.push(numbers.len()));
        Box::pin(pending())
    });
    let mut callers = Vec::new();
    for (earlier_batches, size) in [10, 10, 10, 10, 40].into_iter().enumerate() {
        let mut requests = Box::pin(join_all((0..size).map(|_| batches.submit(None, || 1))).map(drop));
        tokio::select! {
            () = &mut requests => panic!("the server never responds"),
            sizes = time::timeout(Duration::from_secs(30), sent.wait_for(|sizes| sizes.len() > earlier_batches)) => {
                assert_eq!(sizes.expect("the batch should be sent").unwrap().last(), Some(&size));
            }
        }
        callers.push(requests);
    }
}

#[tokio::test]
async fn rejected_batch_falls_back_to_unbatched_requests() {
    let (batches, sent) = &fixture();
    let _unbatched = fill_unbatched_limit(batches).await;
    let requests = (0..3).map(|number| async move { batches.submit(None, || number).await.is_ok() });
    assert_eq!(join_all(requests).await, [false; 3]);
    assert_eq!(*sent.lock(), [[0, 1, 2]]);
    assert_eq!(batches.state.lock().unbatched, 4, "finished requests should not count as in flight");
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_an_earlier_batch_does_not_count_toward_the_timeout() {
    const LATENCY: Duration = Duration::from_secs(1);
    let batches = Batches::with_max_in_flight(1, Handle::current(), 0, |requests: Vec<()>| {
        Box::pin(async move {
            time::sleep(LATENCY).await; // why: paused time, which models a round trip
            Some(requests)
        })
    });
    let submit_after = async |delay| {
        time::sleep(delay).await; // why: paused time, which orders the requests
        let request = async { Ok(batches.submit(None, || ()).await.is_ok()) };
        with_timeout(LATENCY * 3 / 2, request).await.unwrap()
    };
    assert_eq!(tokio::join!(submit_after(Duration::ZERO), submit_after(LATENCY / 10)), (true, true));
}
