"""Find the parts of a page by their visible labels."""


def panel(main, title):
    return main.locator(".panel").filter(has=main.page.get_by_role("heading", name=title))


def cells(within, title):
    return within.locator(f'td[data-label="{title}"]')


def figure(main, label):
    return main.locator(f'.tile:has(> span:text-is("{label}")) strong')


def fact(main, label):
    return main.locator(f'dt:text-is("{label}") + dd')
