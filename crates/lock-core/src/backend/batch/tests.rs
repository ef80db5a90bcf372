//! Which requests go together, and when.

use futures_util::{
    FutureExt,
    future::{join_all, ready},
};
use tokio::{
    runtime::Runtime,
    sync::{Notify, watch},
    time::{self, Duration},
};

use super::*;

/// Batches of numbers, answered by ten times each number, and what was sent.
type Numbers = (Arc<Batches<u32, u32>>, Arc<Mutex<Vec<Vec<u32>>>>);

/// Refuses batches that have a zero.
fn numbers() -> Numbers {
    let sent = Arc::<Mutex<Vec<_>>>::default();
    let log = Arc::clone(&sent);
    let batches = Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
        let answers = (!numbers.contains(&0)).then(|| numbers.iter().map(|number| number * 10).collect());
        log.lock().push(numbers);
        Box::pin(ready(answers))
    });
    (batches, sent)
}

/// Takes all room for requests that go out alone.
async fn busy(batches: &Arc<Batches<u32, u32>>) -> Vec<Unbatched<'_, u32, u32>> {
    join_all((0..4).map(|_| async { batches.submit(Some("9"), || 9).await.unwrap_err() })).await
}

#[tokio::test]
async fn requests_that_come_while_others_are_under_way_go_together() {
    let (batches, sent) = &numbers();
    let _alone = busy(batches).await;
    let asked = (1..=200).map(|number| async move { batches.submit(None, || number).await.ok() });
    let answers: Vec<_> = join_all(asked).await;
    assert!(answers.into_iter().zip(1..).all(|(answer, number)| answer == Some(number * 10)));
    let sizes: Vec<_> = sent.lock().iter().map(Vec::len).collect();
    assert_eq!(sizes, [64, 64, 64, 8]);
}

#[tokio::test]
async fn a_batch_has_one_request_for_each_key() {
    let (batches, sent) = &numbers();
    let _alone = busy(batches).await;
    let asked = (1..=6).map(|number| async move {
        batches.submit(Some(&(number % 3).to_string()), || number).await.is_ok()
    });
    assert_eq!(join_all(asked).await, [true, true, true, false, false, false]);
    assert_eq!(*sent.lock(), [[1, 2, 3]]);
}

#[tokio::test]
async fn a_request_is_not_sent_after_its_caller_went_away() {
    let (batches, sent) = &numbers();
    let _alone = busy(batches).await;
    let gone = batches.submit(Some("1"), || 1).now_or_never();
    assert!(gone.is_none(), "it waits for its batch");
    assert_eq!(batches.submit(Some("2"), || 2).await.ok(), Some(20));
    assert_eq!(*sent.lock(), [[2]]);
}

#[test]
fn a_request_whose_answer_never_comes_is_not_sent_again() {
    let (background, caller) = (Runtime::new().unwrap(), Runtime::new().unwrap());
    let sent = Arc::new(Notify::new());
    let batches = Batches::<u32, u32>::new(background.handle().clone(), 4, {
        let sent = Arc::clone(&sent);
        move |_| {
            sent.notify_one();
            Box::pin(pending())
        }
    });
    caller.block_on(async {
        let _alone = busy(&batches).await;
        let mut asked = Box::pin(batches.submit(Some("1"), || 1));
        tokio::select! {
            _ = &mut asked => panic!("there is no answer"),
            () = sent.notified() => {}
        }
        background.shutdown_background();
        // why: only time shows that nothing comes
        let answered = time::timeout(Duration::from_millis(200), asked).await;
        assert!(answered.is_err(), "the servers may still execute it: {answered:?}");
    });
}

/// Of a thousand requests, all that fill a batch are under way at once.
#[tokio::test]
async fn a_full_batch_waits_for_no_other() {
    let arrived = watch::Sender::new(0);
    let batches = &Batches::new(Handle::current(), 4, move |numbers: Vec<u32>| {
        arrived.send_modify(|arrived| *arrived += numbers.len());
        let mut arrived = arrived.subscribe();
        Box::pin(async move {
            arrived.wait_for(|arrived| *arrived >= 960).await.expect("the sender is in use");
            Some(numbers)
        })
    });
    let _alone = busy(batches).await;
    let asked = (0..1000).map(|number| async move { batches.submit(None, || number).await.ok() });
    let answers = time::timeout(Duration::from_secs(30), join_all(asked)).await;
    assert!(answers.expect("no batch waits for another").iter().all(Option::is_some));
}

/// The server is so far that nothing is answered.
#[tokio::test]
async fn half_of_the_callers_go_at_once() {
    let sizes = watch::Sender::new(Vec::new());
    let mut sent = sizes.subscribe();
    let batches = &Batches::<u32, u32>::new(Handle::current(), 0, move |numbers| {
        sizes.send_modify(|sizes| sizes.push(numbers.len()));
        Box::pin(pending())
    });
    let mut callers = Vec::new();
    for (before, size) in [10, 10, 10, 10, 40].into_iter().enumerate() {
        let mut asked = Box::pin(join_all((0..size).map(|_| batches.submit(None, || 1))).map(drop));
        tokio::select! {
            () = &mut asked => panic!("there is no answer"),
            sizes = time::timeout(Duration::from_secs(30), sent.wait_for(|sizes| sizes.len() > before)) => {
                assert_eq!(sizes.expect("the batch goes").unwrap().last(), Some(&size));
            }
        }
        callers.push(asked);
    }
}

#[tokio::test]
async fn the_requests_of_a_refused_batch_go_out_alone() {
    let (batches, sent) = &numbers();
    let _alone = busy(batches).await;
    let asked = (0..3).map(|number| async move { batches.submit(None, || number).await.is_ok() });
    assert_eq!(join_all(asked).await, [false; 3]);
    assert_eq!(*sent.lock(), [[0, 1, 2]]);
    assert_eq!(batches.state.lock().alone, 4, "what is answered is under way no longer");
}
