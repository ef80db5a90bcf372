//! Kills and shuts down instances during sales, and checks that each order is sold once and every response is correct.

mod buyers;
mod fleet;

use anyhow::{Result, ensure};
use test_cluster::eventually;

use crate::{
    buyers::{Buyers, ORDERS},
    fleet::{Fleet, TEST_TIMEOUT},
};

/// An order that the crowd of buyers doesn't compete for.
const ANNAS_ORDER: usize = 1000;

#[test]
fn each_order_is_sold_once_if_an_instance_is_killed_mid_sale() -> Result<()> {
    let fleet = Fleet::start("10s")?;
    let crowd = fleet.spawn(Buyers::buy_all);
    let anna = fleet.spawn(|buyers| async move { buyers.buy_with_retries(0, ANNAS_ORDER, "anna").await });
    fleet.wait_until_selling(ANNAS_ORDER)?;
    fleet.instances[0].kill()?;
    fleet.instances[0].restart()?;

    let anna_won = fleet.wait(anna)?;
    let mut confirmed = fleet.wait(crowd)?;
    ensure!(anna_won, "anna's sale had started, but the order went to another buyer");
    confirmed.push((ANNAS_ORDER.try_into()?, "anna".to_owned()));
    ensure!(confirmed.len() == ORDERS + 1, "{} purchases were confirmed: {confirmed:?}", confirmed.len());
    assert_eq!(fleet.sales()?, confirmed);

    let retry = fleet.spawn(|buyers| async move { buyers.buy_with_retries(0, ANNAS_ORDER, "anna").await });
    ensure!(fleet.wait(retry)?, "anna's retry reported that the order went to another buyer");
    assert_eq!(fleet.sales()?, confirmed);
    Ok(())
}

/// The TTL is one hour, so a leaked lock would block buyers until the test times out.
#[test]
fn graceful_shutdown_finishes_sales_and_releases_all_locks() -> Result<()> {
    let fleet = Fleet::start("1h")?;
    let crowd = fleet.spawn(Buyers::buy_all);
    let buy = format!("/orders/{ANNAS_ORDER}/buy");
    let anna = fleet.spawn(|buyers| async move { buyers.post(0, &buy, "buyer=anna".to_owned()).await });
    fleet.wait_until_selling(ANNAS_ORDER)?;
    fleet.instances[0].terminate(TEST_TIMEOUT)?;

    assert_eq!(fleet.wait(anna)?, (200, "sold to you\n".to_owned()));
    let bela = fleet.spawn(|buyers| async move { buyers.buy_with_retries(1, ANNAS_ORDER, "bela").await });
    ensure!(!fleet.wait(bela)?, "anna's order was also sold to bela");
    let mut confirmed = fleet.wait(crowd)?;
    confirmed.push((ANNAS_ORDER.try_into()?, "anna".to_owned()));
    assert_eq!(fleet.sales()?, confirmed);
    assert_eq!(fleet.charges(), confirmed.len(), "each order is charged once");
    Ok(())
}

#[test]
fn each_order_is_sold_and_charged_once_behind_pgbouncer() -> Result<()> {
    let fleet = Fleet::start_behind_pooler("10s")?;
    let confirmed = fleet.wait(fleet.spawn(Buyers::buy_all))?;
    ensure!(confirmed.len() == ORDERS, "{} purchases were confirmed: {confirmed:?}", confirmed.len());
    assert_eq!(fleet.sales()?, confirmed);
    assert_eq!(fleet.charges(), confirmed.len(), "each order is charged once");
    Ok(())
}

#[test]
fn with_locks_on_another_server_each_order_is_sold_once() -> Result<()> {
    let fleet = Fleet::start_with_redis("10s")?;
    let confirmed = fleet.wait(fleet.spawn(Buyers::buy_all))?;
    ensure!(confirmed.len() == ORDERS, "{} purchases were confirmed: {confirmed:?}", confirmed.len());
    assert_eq!(fleet.sales()?, confirmed);
    Ok(())
}

#[test]
fn abandoned_sale_is_finished_by_the_other_instance() -> Result<()> {
    let fleet = Fleet::start("10s")?;
    let buy = format!("/orders/{ANNAS_ORDER}/buy");
    let _anna = fleet.spawn(|buyers| async move { buyers.post(0, &buy, "buyer=anna".to_owned()).await });
    fleet.wait_until_selling(ANNAS_ORDER)?;
    fleet.instances[0].kill()?;
    let sale = (i64::try_from(ANNAS_ORDER)?, "anna".to_owned());
    eventually("the other instance to finish the sale", TEST_TIMEOUT, || {
        ensure!(fleet.sales()?.contains(&sale), "the order is not sold");
        Ok(())
    })
}

#[test]
fn invalid_input_is_rejected_with_the_reason() -> Result<()> {
    let fleet = Fleet::start("10s")?;
    let long = format!("buyer={}", "a".repeat(101));
    for (path, form, status, reason) in [
        ("/orders/first/buy", "buyer=anna", 400, "Cannot parse `first`"),
        ("/orders/1/buy", "", 422, "missing field `buyer`"),
        ("/orders/1/buy", "buyer=", 422, "a name of 1 to 100 characters"),
        ("/orders/1/buy", &long, 422, "a name of 1 to 100 characters"),
        ("/orders/1001/buy", "buyer=anna", 404, "there is no such order"),
    ] {
        let form = form.to_owned();
        let (actual, text) =
            fleet.wait(fleet.spawn(|buyers| async move { buyers.post(0, path, form).await }))?;
        ensure!(actual == status && text.contains(reason), "{path} returned {actual}: {text}");
    }
    assert_eq!(fleet.sales()?, []);
    Ok(())
}
