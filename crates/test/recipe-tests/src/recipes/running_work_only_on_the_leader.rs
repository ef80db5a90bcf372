pub(crate) fn main() -> anyhow::Result<()> {
    let jobs = crate::read_lines();
    crate::call(async |locks| Ok(consume(&locks.clone().into(), jobs).await?))
}
