from django.db import transaction
from django.db.models import F
from django.http import JsonResponse
from django.views.decorators.http import require_GET, require_http_methods

from shop.models import Order, Product


@require_http_methods(["PUT"])
@transaction.atomic
def place_order(request, number, name):
    """Store the order and count the sale. The number is unique, so a customer may repeat an unanswered request."""
    product, _ = Product.objects.get_or_create(name=name)
    _, is_new = Order.objects.get_or_create(number=number, defaults={"product": product})
    if is_new:
        Product.objects.filter(pk=product.pk).update(sold=F("sold") + 1)
    return JsonResponse({"number": number}, status=201 if is_new else 200)


@require_GET
def list_orders(request):
    orders = dict(Order.objects.values_list("number", "product__name"))
    return JsonResponse({"orders": orders, "sold": dict(Product.objects.values_list("name", "sold"))})
