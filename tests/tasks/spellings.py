"""Tables as spreadsheets of different countries write them."""


def german(rows):
    def fee(cell):
        return f"{float(cell):,.2f} €".translate(str.maketrans(",.", ".,"))

    body = [[a, b.upper(), fee(c), ".".join(d.split("-")[::-1]), e] for a, b, c, d, e in rows[1:]]
    return [["sep=", ""], ["Kunden", "", "", "", ""], [""] * 5, [one.upper() for one in rows[0]], *body, [""]]


def american(rows):
    body = [[a, f" {b} ", f'"${float(c):,}"', f"{d[5:7]}/{d[8:]}/{d[:4]}", e] for a, b, c, d, e in rows[1:]]
    return [row[::-1] for row in (rows[0], *body)]
