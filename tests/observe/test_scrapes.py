from plumtree_quic.observe.scrapes import MAX_SCRAPERS, MAX_WAIT_S, Scrapes


def scraped(*times, **options):
    scrapes = Scrapes()
    for now in times:
        scrapes.on_scrape("prometheus", now, collected_at=now, **options)
    return scrapes


def test_change_is_unseen_until_every_scraper_has_read_it():
    scrapes = scraped(0, 15)
    assert not scrapes.is_change_unseen(16)
    scrapes.on_change(16)
    scrapes.on_scrape("kubelet", 17, collected_at=17)
    assert scrapes.is_change_unseen(29)
    scrapes.on_scrape("prometheus", 30, collected_at=30)
    assert not scrapes.is_change_unseen(30)


def test_cached_response_does_not_count():
    scrapes = scraped(0, 15)
    scrapes.on_change(29)
    scrapes.on_scrape("prometheus", 30, collected_at=28)
    assert scrapes.is_change_unseen(44)


def test_scraper_that_is_overdue_is_not_awaited():
    scrapes = scraped(0, 15)
    scrapes.on_change(16)
    assert not scrapes.is_change_unseen(34)


def test_single_scrape_is_awaited_only_if_it_is_known_to_be_periodic():
    for times, is_periodic in (((), False), ((0,), False), ((-600, 0), False), ((0,), True)):
        scrapes = scraped(*times, is_periodic=is_periodic)
        scrapes.on_change(1)
        assert scrapes.is_change_unseen(2) == is_periodic


def test_wait_and_memory_are_bounded():
    scrapes = Scrapes()
    scrapes.on_change(1)
    for scraper in range(1000):
        scrapes.on_scrape(scraper, MAX_WAIT_S, collected_at=0, is_periodic=True)
    assert len(scrapes._latest) == MAX_SCRAPERS
    assert not scrapes.is_change_unseen(1 + MAX_WAIT_S)
